"""Data connections: calls and byte ranges over one TLS connection, either side may ask."""
