"""Publishes jobs and starts executions through the SDK, and finally checks all that the cluster has acknowledged.

It is a process of its own, because the SDK's thread stays in the network namespace in which it was started.

    python -m programs.acknowledged_load TOKEN URL...

For each line on standard input, it prints the numbers of started executions and of refused requests. The end of the input
begins the check.
"""

import itertools
import os
import sys
import threading

from hypha_cluster import Client, Worker, agent, errors, step
from hypha_cluster.testing import _running

from support.cluster import poll


@agent(durable=True)
async def double(number: int) -> int:
    return await step(lambda: 2 * number, name="double")


class Load(threading.Thread):
    def __init__(self, client: Client):
        super().__init__()
        self.client, self.jobs, self.executions, self.refusals = client, set(), {}, 0
        self.stopping = threading.Event()

    def run(self):
        for number in itertools.count():
            if self.stopping.wait(0.1):
                return
            try:
                self.jobs.add(self.client.publish("jobs", "build", os.urandom(500).hex()).id)
                self.executions[self.client.start(double, number).id] = number
            except errors.HyphaError:
                self.refusals += 1


def main(token: str, *urls: str):
    with Client(urls, token=token, agent="ada", retry_timeout=2) as client:
        # The jobs stay pending until the end.
        client.consume("builders", "jobs", lambda event: None).close()
        load, delivered = Load(client), set()
        with _running(Worker(double, client=client)):
            load.start()
            for _ in sys.stdin:
                print(len(load.executions), load.refusals, flush=True)
            load.stopping.set()
            load.join()
            for id, number in load.executions.items():
                assert client.result(id, timeout=90) == 2 * number, id
        client.consume("builders", "jobs", lambda event: delivered.add(event.id), concurrency=16)
        poll(lambda: load.jobs <= delivered, 60, "every job is delivered")


if __name__ == "__main__":
    main(*sys.argv[1:])
