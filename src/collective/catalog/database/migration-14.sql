-- A member has a list of missing copies for each DataStore, so that DataStores can take turns.
DROP INDEX missing_copies_in_order;
CREATE INDEX missing_copies_in_order ON missing_copies (domain, feed_id, number);
