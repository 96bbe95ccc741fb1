"""The application as a Celery task. As a program, it submits its arguments and prints the results.

The workers also inherit an event loop, and a pool with an asyncio connection.
"""

import asyncio
import sys

from celery import Celery

import raftsql

app = Celery(broker="sqla+sqlite:///broker.db", backend="db+sqlite:///results.db")
app.conf.worker_prefetch_multiplier = 0

if __name__ == "__main__":
    # These two calls create Celery's tables.
    app.connection().default_channel.queue_declare("celery")
    app.backend.cleanup()
    results = [app.send_task("handle", [int(token)]) for token in sys.argv[1:]]
    print(*(result.get(timeout=60, interval=0.05) for result in results))
else:
    from tests.driver.hosts import application

    loop = asyncio.new_event_loop()
    pool = raftsql.AsyncConnectionPool(kwargs={"autocommit": True})
    loop.run_until_complete(pool.wait())

    @app.task(name="handle")
    def handle(token: int) -> int:
        if token % 3:
            return application.handle(token)
        return loop.run_until_complete(application.store_async(pool.connection(), token))
