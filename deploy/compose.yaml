# A home in containers: its coordinator with one disk, and a storage node on a second one. Change the names, sizes and
# folders; "In containers" in docs/guide/service.md says how to begin.
services:
  alice-coordinator:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    image: collective
    command: ["coordinator", "--federation", "--http", "0.0.0.0:9090"]
    environment:
      FEDERATION_DOMAIN: media.collective
      MEMBER_DOMAIN: alice.media.collective
      STORAGE_CAPACITY: 25TB
      DATASTORE_MEDIA: /media
      DATASTORE_BACKUP: /backups
      GOSSIP_ENABLED: "true"
      NETWORK_ENDPOINTS: "direct:alice.example.com:8001,vpn:10.0.0.1:8001"
    ports:
      - "8001-8003:8001-8003"
      - "127.0.0.1:9090:9090"
    volumes:
      - /mnt/storage/alice:/storage
      - ./configs/alice:/configs
    healthcheck:
      test: ["CMD", "python3", "-c", "import urllib.request as web; web.build_opener(web.ProxyHandler({})).open('http://127.0.0.1:9090/healthz', timeout=5)"]
      start_period: 60s
    init: true
    restart: unless-stopped
    stop_grace_period: 60s
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
    deploy:
      resources:
        limits:
          memory: 4G

  alice-node-02:
    image: collective
    command: ["node"]
    environment:
      NODE_ADDRESS: node-02@alice.media.collective
      STORAGE_CAPACITY: 20TB
      CACHE_SIZE: 10GB
    volumes:
      - /mnt/disk1:/storage
      - ./configs/alice-node-02:/configs
    depends_on: ["alice-coordinator"]
    init: true
    restart: unless-stopped
    stop_grace_period: 60s
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
