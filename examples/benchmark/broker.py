import json
import os
import sqlite3
from contextlib import closing, contextmanager

SCHEMA = """
pragma journal_mode = wal;
pragma synchronous = normal;
create table if not exists orders (id text primary key, customer integer, item text);
create index if not exists by_customer on orders (customer);
"""
QUERIES = {
    "place": "insert into orders values (:id, :customer, :item)",
    "recent": "select id, item from orders where customer = :customer order by rowid desc limit 5",
}


@contextmanager
def setup(node):
    with closing(sqlite3.connect(f"orders-{os.environ['BENCH_VARIANT']}.db")) as db:
        db.executescript(SCHEMA)

        @node.handle("orders")
        def dispatch(message):
            request = json.loads(message.payload)
            with db:
                rows = db.execute(QUERIES[request["kind"]], request).fetchall()
            return json.dumps(rows).encode()

        yield
