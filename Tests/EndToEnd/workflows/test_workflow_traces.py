"""W3C trace context, the export of traces, and the metrics of failed and stuck executions (docs/operations/monitoring.md)."""

import http.server
import json
import queue
import threading

import pytest

from support.cluster import poll
from support.executions import ONCE, Run
from support.world import call

TRACE, CALLER = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


class Collector(http.server.ThreadingHTTPServer):
    """Records the spans that are posted to it. It first responds with `statuses`, and then with 200."""

    def __init__(self, *statuses: int):
        self.spans, statuses = queue.Queue(), list(statuses)

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(handler):
                body = json.loads(handler.rfile.read(int(handler.headers["Content-Length"])))
                status = statuses.pop(0) if statuses else 200 if handler.path == "/v1/traces" else 404
                for resource in body["resourceSpans"] if status == 200 else []:
                    for span in resource["scopeSpans"][0]["spans"]:
                        self.spans.put(span)
                handler.send_response(status)
                handler.send_header("Content-Length", "0")
                handler.end_headers()

            def log_message(*_):
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        self.flags = ("--otlp-endpoint", f"http://127.0.0.1:{self.server_port}")
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def start(node, id: str, steps: list, traceparent: str):
    return node.post("/api/executions?wait_ms=0", {"id": id, "steps": steps}, headers={"traceparent": traceparent})


def test_an_execution_and_its_child_join_the_trace_of_their_caller(make_cluster):
    with Collector(503) as collector:
        cluster = make_cluster(3, extra=collector.flags).start()
        call(cluster[0], "PUT", "/api/workflows/child", {"steps": [{"id": "inner", "agent_id": "ada", **ONCE}]})
        assert start(cluster[0], "unsampled", [{"id": "pause", "wait": {"for_ms": 1}}], f"00-{TRACE}-{CALLER}-00").ok
        assert start(cluster[0], "x", [{"id": "outer", "workflow": "child"}], f"00-{TRACE}-{CALLER}-01").ok
        [task] = call(cluster[1], "POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": 20_000})
        call(cluster[2], "POST", f"/api/tasks/{task['id']}/fail", {"agent_id": "ada", "token": task["token"], "reason": "boom"})
        spans = {span["name"]: span for span in (collector.spans.get(timeout=30) for _ in range(4))}
        chain = [spans[name] for name in ("agents", "outer", "child", "inner")]
        assert [span["parentSpanId"] for span in chain] == [CALLER] + [span["spanId"] for span in chain[:-1]]
        assert {span["traceId"] for span in chain} == {TRACE} and spans["inner"]["status"] == {"code": 2, "message": "boom"}
        assert task["traceparent"] == f"00-{TRACE}-{spans['inner']['spanId']}-01"
        poll(lambda: sum(node.metric("hypha_traces_exported_total") for node in cluster) == 2, 10, "each was exported once")
        assert collector.spans.empty()


def test_a_trace_that_the_collector_refuses_is_counted(make_cluster):
    with Collector(400) as collector:
        node = make_cluster(1, extra=collector.flags).start()[0]
        Run(node, [{"id": "pause", "wait": {"for_ms": 1}}])
        poll(lambda: node.metric("hypha_traces_dropped_total") == 1, 30, "the trace is dropped")
        poll(lambda: "HTTP 400" in node.log(), 10, "the refusal is logged")


def test_a_posted_task_passes_its_trace_context_on_and_can_be_repeated_with_another(one):
    call(one, "PUT", "/api/agents/traced", {})
    body = {"id": "traced", "created_by": "boss", "description": "d", "assigned_to": "traced"}
    for span, status in ((CALLER, 201), ("1" * 16, 200)):
        assert one.post("/api/tasks", body, headers={"traceparent": f"00-{TRACE}-{span}-01"}).status_code == status
    [task] = call(one, "POST", "/api/tasks/claim", {"agent_id": "traced", "wait_ms": 20_000})
    assert task["traceparent"] == f"00-{TRACE}-{CALLER}-01"


@pytest.mark.parametrize("header", ["x", f"00-{'0' * 32}-{CALLER}-01", f"00-{TRACE.upper()}-{CALLER}-01", f"ff-{TRACE}-{CALLER}-01"])
def test_a_malformed_trace_context_is_refused(one, header):
    refusal = start(one, "malformed", [{"id": "pause", "wait": {"for_ms": 1}}], header)
    assert refusal.status_code == 400 and "traceparent" in refusal.text


def test_the_metrics_show_failed_and_stuck_executions(make_cluster):
    node = make_cluster(1).start()[0]
    gauges = "hypha_steps_waiting_since_seconds", "hypha_executions_idle_since_seconds"
    run = Run(node, [{"id": "a", "agent_id": "@a", **ONCE}])
    poll(lambda: all(node.metric(name) > 0 for name in gauges), 10, "the step waits")
    run.do("a", "fail")
    run.ended()
    assert [node.metric(name) for name in (*gauges, "hypha_executions_failed_total")] == [0, 0, 1]
