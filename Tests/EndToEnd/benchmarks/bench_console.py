"""Measures the console on a large, busy cluster. It is not a test, and CI does not run it.

    python -m benchmarks.bench_console [--executions 100000] [--rate 200] [--minutes 10]

Three nodes hold the executions, of which one in fifty has failed, and receive events at the given rate. The time of a view
runs from the click until nothing in it is loading, and is the median of five visits. Then two tabs stay open, one on the
live events and one that changes its view every five seconds, and their memory is read after a garbage collection each minute.
"""

import argparse
import itertools
import multiprocessing
import statistics
import tempfile
import time
from pathlib import Path

import requests

from support.cluster import Cluster, poll
from support.console import launch, tab, visit
from support.world import call

APPEARS = """async (address) => {
  const [start, old] = [performance.now(), document.querySelector("h1")];
  location.hash = address;
  do await new Promise(requestAnimationFrame);
  while (document.querySelector("h1") === old || document.querySelector("[aria-busy]"));
  return performance.now() - start;
}"""


def start_executions(url: str, numbers: range):
    with requests.Session() as session:
        session.trust_env = False
        for number in numbers:
            body = {"id": f"run-{number}", "input": {"number": number} if number % 50 else {}}
            session.post(f"{url}/api/workflows/job/execute?wait_ms=0", json=body, timeout=60).raise_for_status()


def publish(url: str, rate: int):
    """Publishes bus events and rewards until the process is ended, for at most two hours."""
    began = time.monotonic()
    with requests.Session() as session:
        session.trust_env = False
        for tick in range(72_000):
            events = [{"topic": f"sensors.{n}", "type": "reading", "source": f"agent-{n}", "data": {"value": tick}} if n % 4 else
                      {"type": "reward", "scope": f"area.{n}", "trace_id": f"t{tick}", "agent_id": "ada",
                       "payload": {"pattern": f"p{tick % 20}", "value": 0.01}}
                      for n in range(rate // 10)]
            session.post(f"{url}/api/events", json=events, timeout=60).raise_for_status()
            time.sleep(max(0, began + (tick + 1) / 10 - time.monotonic()))


def fill(cluster: Cluster, count: int):
    node = cluster[0]
    call(node, "PUT", "/api/workflows/job?ack=mem:3", {"steps": [{"id": "nap", "wait": {"for_ms": 1}, "when": "input.number > 0"}]})
    for _ in range(30):
        call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "ok", "approve": {"question": "Go on?"}}]})
    for number in range(100):
        call(node, "PUT", f"/api/agents/agent-{number}", {"status": "active"})
        call(node, "POST", "/api/costs", {"agent_id": f"agent-{number}", "model": "m", "prompt_tokens": 1_000})
        call(node, "POST", "/api/tasks", {"description": "Wait", "created_by": "agent-0"})
        call(node, "PUT", f"/api/context/shared/key-{number}", {"value": number})
    node.get("/api/stream?topic=sensors.1&group=readers", stream=True).close()
    with multiprocessing.Pool(3) as pool:
        pool.starmap(start_executions, [(cluster.url(at), range(at, count, 3)) for at in range(3)])
    for node in cluster:
        poll(lambda: call(node, "GET", "/api/activity")["totals"]["running"] == 30, 600, "the executions have ended", every=1)
    print("executions:", call(node, "GET", "/api/activity")["totals"], flush=True)


def memory(page) -> str:
    session = page.context.new_cdp_session(page)
    session.send("HeapProfiler.collectGarbage")
    heap, counters = session.send("Runtime.getHeapUsage"), session.send("Memory.getDOMCounters")
    session.detach()
    return f"{heap['usedSize'] / 2**20:8.2f} {heap.get('embedderHeapUsedSize', 0) / 2**20:8.2f} {counters['nodes']:6}"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--executions", type=int, default=100_000)
    parser.add_argument("--rate", type=int, default=200)
    parser.add_argument("--minutes", type=int, default=10)
    options = parser.parse_args()
    views = ["executions", "", "executions?status=failed", "executions/run-50", "executions?workflow=none", "approvals", "tasks", "agents",
             "agents/agent-1", "chats", "events", "traces/t1", "events?q=absent", "signals", "groups", "groups/readers", "context/shared", "costs", "cluster"]
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(3, Path(directory), profile="lan").start()
        publisher = multiprocessing.Process(target=publish, args=(cluster.url(1), options.rate), daemon=True)
        try:
            fill(cluster, options.executions)
            publisher.start()
            with launch() as browser, tab(browser) as page, tab(browser) as tail:
                began = time.monotonic()
                visit(page, cluster.url(0) + "/#/")
                print(f"{'first load of the overview':34} {1_000 * (time.monotonic() - began):6.0f} ms")
                rounds = [[page.evaluate(APPEARS, f"#/{view}") for view in views] for _ in range(5)]
                for view, times in zip(views, zip(*rounds)):
                    print(f"{'#/' + view:34} {statistics.median(times):6.0f} ms, at most {max(times):.0f}", flush=True)
                visit(tail, cluster.url(2) + "/#/events")
                print("minute | live events: JS MiB, DOM MiB, nodes | changing views: the same")
                tour = itertools.cycle(views)
                for minute in range(options.minutes + 1):
                    visit(page, cluster.url(0) + "/#/")
                    print(f"{minute:6} | {memory(tail)} | {memory(page)}", flush=True)
                    for _ in range(12 if minute < options.minutes else 0):
                        page.evaluate("(address) => { location.hash = address; }", f"#/{next(tour)}")
                        page.wait_for_timeout(5_000)
                assert publisher.is_alive()
        finally:
            if publisher.is_alive():
                publisher.terminate()
            cluster.stop()


if __name__ == "__main__":
    main()
