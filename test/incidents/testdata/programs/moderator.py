"""A worker that sleeps until PostgreSQL notifies it of a new comment on the blog."""

import select
import time

import psycopg2

connection = psycopg2.connect("host=postgres user=postgres dbname=blog")
connection.autocommit = True
cursor = connection.cursor()
cursor.execute("""
    CREATE OR REPLACE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_notify(''comments'', NEW.id::text); RETURN NEW; END';
    CREATE OR REPLACE TRIGGER announce AFTER INSERT ON comments FOR EACH ROW EXECUTE FUNCTION announce();
    LISTEN comments""")
while True:
    select.select([connection], [], [])
    connection.poll()
    while connection.notifies:
        start = time.monotonic()
        cursor.execute("UPDATE comments SET body = 'approved' WHERE id = %s", [connection.notifies.pop(0).payload])
        print(f"ok {time.monotonic() - start:.3f}s", flush=True)
