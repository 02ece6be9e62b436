"""Executions continue while nodes are killed and partitioned. Each one ends, and each step has one result.

HYPHA_WORKFLOW_SECONDS and HYPHA_WORKFLOW_EXECUTIONS make the test longer.
"""

import asyncio
import json
import os
import random
import threading
import time

import requests
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from support.cluster import poll

SECONDS = float(os.environ.get("HYPHA_WORKFLOW_SECONDS", "8"))
EXECUTIONS = int(os.environ.get("HYPHA_WORKFLOW_EXECUTIONS", "60"))
STEPS = 5


class Worker:
    """An agent that goes on at another node when its own dies, and says again what may not have been heard."""

    def __init__(self, cluster, name: str):
        self.cluster, self.name, self.runs, self.is_over = cluster, name, {}, False
        self.thread = threading.Thread(target=lambda: asyncio.run(self.work()), daemon=True)
        self.thread.start()

    async def do(self, task, unsure, socket):
        await asyncio.sleep(random.uniform(0, 0.4))
        unsure[task["id"]] = json.dumps({"type": "complete", "task": task["id"], "token": task["token"],
                                         "result": task["input"] + 1, "ref": task["id"]})
        try:
            await socket.send(unsure[task["id"]])
        except ConnectionClosed:
            pass

    async def work(self):
        unsure, working = {}, set()
        while not self.is_over:
            try:
                async with connect(random.choice(self.cluster.nodes).ws_url + f"?agent={self.name}", proxy=None,
                                   open_timeout=1) as socket:
                    await socket.send(json.dumps({"type": "work", "max": 50}))
                    for response in unsure.values():
                        await socket.send(response)
                    while not self.is_over:
                        try:
                            message = json.loads(await asyncio.wait_for(socket.recv(), 0.5))
                        except TimeoutError:
                            continue
                        if message["type"] == "task":
                            task = message["data"]
                            self.runs[task["id"]] = self.runs.get(task["id"], 0) + 1
                            doing = asyncio.create_task(self.do(task, unsure, socket))
                            working.add(doing)
                            doing.add_done_callback(working.discard)
                        elif message["type"] in ("completed", "error"):
                            unsure.pop(message.get("ref"), None)
            except (OSError, ConnectionClosed, InvalidHandshake, TimeoutError):
                await asyncio.sleep(0.05)


def test_every_execution_ends(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on,
                           durable=True, extra=["--ack-timeout", "1s"]).start(40)
    workers = [Worker(cluster, f"agent{number}") for number in range(4)]
    steps = [{"id": f"s{n}", "agent_id": f"agent{n % 4}", "input": f"{{{{s{n - 1}.output}}}}" if n else "{{input}}"}
             for n in range(STEPS)]
    assert cluster[0].post("/api/workflows?ack=3", {"name": "storm", "steps": steps}).status_code == 201
    rng, begun, until = random.Random(7), 0, time.monotonic() + SECONDS
    fault_at, cut, faults = time.monotonic() + 1, None, {"kills": 0, "cuts": 0}
    with requests.Session() as session:
        session.trust_env = False
        while begun < EXECUTIONS or time.monotonic() < until:
            if time.monotonic() > fault_at:
                if cut is not None:
                    hosts.join(cut)
                    cut = None
                elif rng.random() < 0.5:
                    node = rng.choice(cluster.nodes)
                    node.kill()
                    node.start()
                    faults["kills"] += 1
                else:
                    cut = rng.randrange(3)
                    hosts.cut(cut)
                    faults["cuts"] += 1
                fault_at = time.monotonic() + rng.uniform(1, 4)
            if begun < EXECUTIONS:
                # The same id again, at whichever node answers, begins nothing twice.
                try:
                    url = f"{rng.choice(cluster.nodes).url}/api/workflows/storm/execute?wait_ms=0&ack=2"
                    body = {"id": f"x{begun}", "input": begun}
                    if session.post(url, json=body, timeout=5).status_code in (200, 202):
                        begun += 1
                except requests.RequestException:
                    pass
            time.sleep(SECONDS / EXECUTIONS / 1.5)
    if cut is not None:
        hosts.join(cut)
    cluster.wait_ready(30)

    def all_ended() -> bool:
        for node in cluster:
            left = node.get("/api/executions?status=running&limit=5").json()
            assert not left, node.get(f"/api/executions/{left[0]['id']}").json()
            assert len(node.get(f"/api/executions?limit={EXECUTIONS + 1}").json()) == EXECUTIONS
        return True

    poll(all_ended, 40, "all have ended", every=0.5)
    for node in cluster:
        for run in node.get(f"/api/executions?limit={EXECUTIONS}").json():
            assert run["status"] == "completed" and run["output"] == int(run["id"][1:]) + STEPS, run
    given = sum(count for worker in workers for count in worker.runs.values())
    events = [event["data"] for event in cluster[0].get("/api/events/topic/hypha.cluster?limit=1000").json()]
    told = sum(one["kind"] == "double_execution" for event in events for one in event.get("conflicts", []))
    print(f"{EXECUTIONS} executions of {STEPS} steps, {faults}; {given - EXECUTIONS * STEPS} steps were given twice, "
          f"and cluster.healed named {told}")
    for worker in workers:
        worker.is_over = True
