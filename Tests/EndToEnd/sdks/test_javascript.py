"""The JavaScript client in Node.js and Chromium, its type declarations, and its guide."""

import json
import re
import signal
from collections import Counter

from hypha_cluster import Client
from hypha_cluster.testing import serving

from support.browser import Page, Site
from support.cluster import ROOT, Process
from support.commands import hypha, succeeded
from support.javascript import PACKAGE, execute
from support.journal import Holder, begin
from support.painter import painter


def test_a_node_serves_the_joined_modules_and_their_declarations(one, javascript_project):
    for name in ("hypha.mjs", "hypha.d.mts"):
        assert one.get(f"/clients/{name}").content == (javascript_project / name).read_bytes(), name


def test_the_package_has_the_served_exports_and_version_and_runs_its_readme(one, javascript_project, javascript):
    (javascript_project / "node_modules").mkdir()
    (javascript_project / "node_modules/hypha-cluster").symlink_to(PACKAGE)
    (javascript_project / "readme.mjs").write_text(re.search(r"^```js\n(.*?)^```", (PACKAGE / "README.md").read_text(), re.M | re.S)[1])
    javascript([one], """
        assert.deepEqual(Object.keys(await import("hypha-cluster")), Object.keys(hypha));
        process.env.HYPHA_NODES = nodes[0];
        await import("./readme.mjs");
        assert.equal((await (await ada.chat("lab")).read()).length, 3);
        await ada.close();
    """)
    assert json.loads((PACKAGE / "package.json").read_text())["version"] == succeeded(hypha("--version")).split()[1]


def test_the_modules_can_be_joined():
    """The joined file has one scope, in which a second function of one name would silently replace the first."""
    texts = [module.read_text() for module in (PACKAGE / "src").glob("*.mjs")]
    names = [name for text in texts for name in re.findall(r"^(?:export )?(?:async )?(?:function\*?|class|const|let) (\S+?)\b", text, re.M)]
    assert len(names) > len(texts) and [name for name, count in Counter(names).items() if count > 1] == []
    for line in (line for text in texts for line in text.splitlines() if line.startswith("import ")):
        assert re.fullmatch(r'import \{ \w+(, \w+)* \} from "\./[\w-]+\.mjs";', line), line


def test_the_guide(three, javascript_project):
    page = (ROOT / "docs/guides/javascript.md").read_text()
    for index, node in enumerate(three):
        page = page.replace(f'"http://127.0.0.1:500{index}"', f'"{node.url}"')
    blocks = re.findall(r'^```(\w+)(?: title="(.*?)")?\n(.*?)^```', page, re.M | re.S)
    worker = Process("worker", ["node", str(javascript_project / "worker.mjs")], javascript_project / "worker.log")
    unused, output = set(), None
    try:
        for language, title, text in blocks:
            if language == "js":
                (javascript_project / title).write_text(text)
                unused.add(title)
            elif language == "text":
                assert output == text
            elif text.startswith("node "):
                unused.remove(text.split()[1])
                output = worker.start() if "worker.mjs" in text else execute(javascript_project, *text.split())
        worker.child.send_signal(signal.SIGINT)
        assert (worker.child.wait(30), worker.output(), unused) == (0, "", {"client.mjs"})
    finally:
        if worker.running:
            worker.kill()


def test_streams_tasks_and_workers_fail_over(make_cluster, javascript):
    cluster = make_cluster(3).start()
    with Client(cluster[2].url) as client, serving(painter, client=client):
        javascript(cluster, """
            const [received, eva] = [[], connect("eva", nodes[2])];
            await ada.subscribe("jobs.>", (event) => received.push(event.data), { signal: stop.signal });
            await register("bob", nodes[2]);
            const working = bob.work(async (input, task) => [task.attempt, await task.ask("Ready?")], { signal: stop.signal });
            const running = await eva.postTask("survive", null, { to: "bob" });
            assert.equal((await eva.waitForTask(running.id)).question, "Ready?");
            for (const number of [0, 1, 2]) await eva.publish("jobs.a", "t", number);
            await ada.setContext("plan", "grow");
            process.kill(pids[0], "SIGKILL");
            for (const number of [3, 4, 5]) await ada.publish("jobs.a", "t", number);
            assert.equal((await ada.getContext("plan")).value, "grow");
            await until(() => received.includes(5));
            assert.deepEqual(received.sort(), [0, 1, 2, 3, 4, 5]);
            await eva.answer(running.id, { ready: true });
            assert.deepEqual((await eva.waitForTask(running.id)).result, [1, { ready: true }]);
            const { id } = await ada.postTask("ask js", undefined, { capability: "paint" });
            assert.equal((await ada.waitForTask(id)).question, "Which colour?");
            await ada.answer(id, "blue");
            assert.equal((await ada.waitForTask(id)).result, "ASK JS BLUE");
            stop.abort();
            await working;
            assert.deepEqual(errors, []);
        """)


def test_signals_messages_context_and_pages(three, javascript):
    javascript(three, """
        const events = await ada.followSignals("ui", { types: ["penalty", "test"] });
        await ada.reward("ui", "fast");
        await ada.penalize("ui", "fast", 0.1);
        assert.equal((await events.next()).value.type, "penalty");
        await events.return();
        assert.deepEqual((await ada.signals("ui", { minStrength: 0.01 })).map((it) => it.pattern), ["fast"]);
        await ada.send("zoë", { a: 1 });
        assert.deepEqual((await connect("zoë", nodes[1]).receive({ waitMs: 20_000 })).map((it) => it.content), [{ a: 1 }]);
        for (let n = 0; n < 120; n++) await ada.setContext(`a/${n}`, n === 7 ? "seven ants" : n, { namespace: "pages" });
        assert.equal((await all(ada.listContext({ namespace: "pages" }))).length, 120);
        assert.deepEqual((await all(ada.listContext({ namespace: "pages", search: "ants" }))).map((it) => it.key), ["a/7"]);
        assert.equal(await ada.getContext("none"), null);
    """)


def test_a_subscription_survives_exceptions_and_reports_gaps(make_cluster, javascript):
    javascript(make_cluster(1, extra=("--log-events", "1000")).start(), """
        const received = [];
        const handler = async (event) => { received.push(event); throw new Error("broken"); };
        await ada.subscribe("a", handler, { signal: stop.signal });
        for (const number of [1, 2]) await ada.publish("a", "t", number);
        await until(() => errors.length === 2);
        for (let n = 0; n < 60; n++) await Promise.all(Array.from({ length: 50 }, () => ada.publish("filler", "t")));
        await ada.publish("b", "t", "last");
        const options = { cursor: received[0].cursor, signal: stop.signal };
        const events = await ada.events("b", options);
        await assert.rejects(events.next(), (error) => error instanceof hypha.EventsMissed && error.gaps.length > 0);
        assert.equal((await events.next()).value.data, "last");
        await ada.subscribe("b", (event) => received.push(event), options);
        await until(() => received.length === 3);
        assert.deepEqual(errors.map((error) => error.name), ["Error", "Error", "EventsMissed"]);
        await assert.rejects(ada.subscribe("a.>.b", handler), { status: 400 });
        stop.abort();
    """)


def test_outcomes_of_tasks(three, javascript):
    javascript(three, """
        const handlers = {
          nothing: (task) => { task.output("one "); task.output("two"); },
          resumed: async function crash(task) {
            if (task.lastCheckpoint) return task.lastCheckpoint;
            await task.checkpoint({ page: 7 });
            throw new RangeError("😀".repeat(1_000));
          },
          refused: () => { throw new NonRetryableError("never"); },
          bigint: () => 1n,
          function: () => () => {},
          dangling: () => ({ $blob: `sha256:${"0".repeat(64)}` }),
          unanswered: (task) => task.ask("Anybody?", { timeoutMs: 50 }).catch((error) => error.name),
        };
        await register("outcomes");
        const worker = connect("outcomes");
        const working = worker.work((name, task) => handlers[name](task), { signal: stop.signal });
        const tasks = {};
        for (const name in handlers) {
          const { id } = await ada.postTask(name, name, { to: "outcomes" });
          await until(async () => !(tasks[name] = await ada.waitForTask(id)).question);
        }
        assert.deepEqual([tasks.nothing.status, tasks.nothing.result], ["completed", null]);
        const { events } = await ada.request("GET", `/api/tasks/${tasks.nothing.id}/events`);
        assert.equal(events.map((event) => event.data.text ?? "").join(""), "one two");
        assert.deepEqual([tasks.resumed.result, tasks.unanswered.result], [{ page: 7 }, "TimeoutError"]);
        const lines = await all(ada.paginate("/api/logs", { agent_id: "outcomes" }));
        assert(lines.some((line) => line.level === "error" && /RangeError.*crash.*test.mjs/s.test(line.message)));
        for (const name of ["refused", "bigint", "function", "dangling"]) {
          assert.deepEqual([name, tasks[name].status, tasks[name].attempts.length], [name, "failed", 1]);
          assert.match(tasks[name].reason, name === "refused" ? /never/ : /cannot be stored/);
        }
        stop.abort();
        await working;
    """)


def test_heartbeats_concurrency_cancellation_and_stopping(three, javascript):
    javascript(three, """
        const [started, release] = [new Map(), new AbortController()];
        async function handler(input, task) {
          started.set(task.id, task);
          await once((input === "first" ? release : task).signal, "abort");
          return input;
        }
        await register("slow");
        const working = connect("slow").work(handler, { concurrency: 2, signal: stop.signal });
        const read = (id) => ada.request("GET", `/api/tasks/${id}`);
        for (const id of ["first", "second"]) await ada.postTask(id, id, { id, to: "slow" });
        await until(() => started.size === 2);
        await ada.postTask("third", null, { id: "third", to: "slow", timeoutMs: 300, attempts: 1 });
        const lease = (await read("first")).lease_expires_at;
        await until(async () => (await read("first")).lease_expires_at > lease);
        assert.equal(started.size, 2);
        await ada.cancelTask("second");
        await until(() => started.get("third")?.signal.aborted);
        assert.deepEqual([...started.values()].map((task) => task.signal.aborted).sort(), [false, true, true]);
        // A stopping worker finishes its running task.
        stop.abort();
        assert.equal(await Promise.race([working, sleep(200, "running")]), "running");
        release.abort();
        await working;
        const tasks = await Promise.all(["first", "second", "third"].map((id) => ada.waitForTask(id)));
        assert.deepEqual(tasks.map((it) => [it.status, it.result]), [["completed", "first"], ["cancelled", null], ["failed", null]]);
        assert.deepEqual(errors, []);
    """)


def test_rejected_and_cancelled_executions(three, javascript):
    javascript(three, """
        await ada.request("PUT", "/api/workflows/gate", { steps: [{ id: "check", approve: { question: "Ship?", by: ["ada"] } }] });
        const [first, second] = [await ada.start("gate"), await ada.start("gate", null, { id: "second-run" })];
        await until(async () => (await all(ada.approvals(undefined, { workflow: "gate" }))).length === 2);
        await assert.rejects(ada.result(first.id, { timeoutMs: 0 }), { name: "TimeoutError" });
        const [approval, ...others] = await all(ada.approvals(first.id));
        assert.deepEqual([approval.question, others], ["Ship?", []]);
        await ada.reject(approval);
        await ada.request("POST", `/api/executions/${second.id}/cancel`);
        for (const [{ id }, status] of [[first, "failed"], [second, "cancelled"]]) {
          await assert.rejects(ada.result(id), (error) => error instanceof hypha.ExecutionFailed && error.execution.status === status);
        }
    """)


def test_a_listed_question_is_answered_and_a_message_is_received(three, javascript):
    holder = Holder.of_step(three[0], {"id": "asking"})
    holder.append(begin("question", "a", input="First?"), begin("question", "b", input="Second?"), begin("receive", "c", topic="news"))
    javascript(three, """
        await until(async () => (await all(ada.approvals("asking"))).length === 2);
        const [, second] = await all(ada.approvals("asking"));
        await assert.rejects(ada.approve(second), /this is a question/);
        await ada.answer(second.task_id, "yes", { step: second.step });
        await ada.sendMessage({ execution: "asking" }, { text: "hello" }, { topic: "news" });
    """)
    assert {entry["name"]: entry["value"]["text"] for entry in holder.collect()} == {"b": "yes", "c": "hello"}


def test_transfers_stream_and_fail_over(make_cluster, javascript):
    javascript(make_cluster(3).start(), """
        const piece = randomBytes(1_000_003);
        let opened = 0;
        async function* open() {
          opened += 1;
          for (let n = 0; n < 24; n++) {
            if (opened === 1 && n === 3) process.kill(pids[0], "SIGKILL");
            yield piece;
          }
        }
        const file = await ada.upload(open, { name: "a.bin", ack: "mem:2" });
        assert.deepEqual([opened > 1, file.size, file.name], [true, 24 * piece.length, "a.bin"]);
        // A stream that the dead node has not read is still whole.
        const text = await bob.upload(new Blob(["seven ants"]).stream());
        for (const [range, expected] of [[{}, "seven ants"], [{ start: 6 }, "ants"], [{ start: 1, end: 5 }, "even"], [{ end: 0 }, ""]]) {
          assert.equal(Buffer.from(await bob.download(text.$blob, range)).toString(), expected);
        }
        assert.equal((await bob.download(await bob.upload(""))).length, 0);

        const [hash, chunks] = [createHash("sha256"), connect("eva").stream(file)];
        hash.update((await chunks.next()).value);
        process.kill(pids[1], "SIGKILL");
        for await (const chunk of chunks) hash.update(chunk);
        assert.equal(`sha256:${hash.digest("hex")}`, file.$blob);
    """)


def test_failed_transfers(make_cluster, javascript):
    javascript(make_cluster(1, extra=("--blob-size", "8MiB")).start(), """
        const [unknown, huge] = [`sha256:${"0".repeat(64)}`, new Uint8Array(9 << 20)];
        await assert.rejects(ada.upload(huge), { status: 413 });
        await assert.rejects(ada.upload("a", { digest: unknown }), { status: 400 });
        await assert.rejects(ada.upload(async function* () { yield "a"; throw new RangeError("unreadable"); }), RangeError);
        await assert.rejects(ada.upload({ a: 1 }), TypeError);
        assert.deepEqual(await all(ada.paginate("/api/blobs")), []);
        await assert.rejects(ada.download(unknown), { status: 404 });
        await assert.rejects(ada.download("../agents"), TypeError);
        const broken = { $blob: (await ada.upload("not JSON")).$blob, encoding: "json" };
        await assert.rejects(ada.download(broken, { start: 99 }), { status: 416 });
        await assert.rejects(ada.download(broken, { signal: AbortSignal.abort() }), { name: "AbortError" });
        await assert.rejects(connect("eva", nodes, { maxLoadedBytes: 4 }).resolve(broken), /maxLoadedBytes/);

        for (const content of [broken, "next"]) await ada.send("bob", content);
        assert.deepEqual((await bob.receive({ limit: 2 })).map((it) => it.content), [broken, "next"]);
        assert.deepEqual(errors.map((error) => error.name), ["TransferError"]);
        await register("bob");
        const working = bob.work(() => huge, { signal: stop.signal });
        for (const [input, attempts, reason] of [[broken, 1, /not JSON/], [1, 3, /cannot be stored/]]) {
          const task = await ada.waitForTask((await ada.postTask("fail", input, { to: "bob", attempts })).id);
          assert.deepEqual([task.status, task.attempts.length], ["failed", 1]);
          assert.match(task.reason, reason);
        }
        stop.abort();
        await working;

        // The remainder of a stream must not become a blob.
        const server = createServer((request) => request.once("data", () => request.socket.destroy()));
        await once(server.listen(0, "127.0.0.1"), "listening");
        const client = connect("ada", [`127.0.0.1:${server.address().port}`, ...nodes]);
        await assert.rejects(client.upload(new Blob(["once"]).stream()), { name: "TransferError", message: /pass a function/ });
        server.close();
    """)


def test_large_and_binary_values_arrive_unchanged(three, javascript):
    javascript(three, """
        const [text, file, worker] = ["é".repeat(600_000), await ada.upload("a file"), connect("echo", nodes[1])];
        const value = { kind: "report", pages: [text, file], image: Uint8Array.of(0, 255) };
        const stored = await ada.store(value);
        assert.deepEqual([stored.kind, stored.image.encoding, stored.pages.contains], ["report", "bytes", [{ $blob: file.$blob }]]);
        const nested = await ada.store([text, stored]);
        assert.deepEqual([nested.contains.length, await worker.resolve(nested)], [3, [text, value]]);

        const events = await worker.events("large");
        await ada.publish("large", "t", value);
        assert.deepEqual((await events.next()).value.data, value);
        await events.return();
        await ada.send("echo", value);
        assert.deepEqual((await worker.receive({ waitMs: 20_000 }))[0].content, value);
        await ada.setContext("large", value);
        assert.deepEqual((await ada.getContext("large")).value, value);
        assert.deepEqual((await all(ada.listContext({ prefix: "large" })))[0].value, value);

        await register("echo");
        const working = worker.work(async (input, task) => {
          if (task.executionId) return input;
          if (task.lastCheckpoint) return [task.lastCheckpoint, task.parts[0], await worker.download(task.parts[1].blob), await task.ask(input)];
          await task.checkpoint(input);
          throw new Error("again");
        }, { signal: stop.signal });
        const { id } = await ada.postTask("echo", value, { to: "echo", strict: true, parts: [{ text }, { blob: value.image }] });
        assert.deepEqual((await ada.waitForTask(id)).question, value);
        await ada.answer(id, text);
        assert.deepEqual((await ada.waitForTask(id)).result, [value, { text }, value.image, text]);
        await ada.request("PUT", "/api/workflows/echo", { steps: [{ id: "a", agent: "echo", input: "{{input}}" }] });
        assert.deepEqual(await ada.result((await ada.start("echo", value)).id), value);
        stop.abort();
        await working;
        assert.deepEqual(errors.map((error) => error.message), ["again"]);
    """)


def test_a_step_that_waits_for_space_says_so_once(make_cluster, javascript):
    javascript(make_cluster(1, extra=("--blob-bytes", "4MiB")).start().nodes, """
        const filler = await ada.upload(randomBytes(3 << 20));
        await register("eva");
        const working = connect("eva").work(() => randomBytes(2 << 20), { signal: stop.signal });
        await ada.request("PUT", "/api/workflows/paint", { steps: [{ id: "a", agent: "eva" }] });
        const { id } = await ada.start("paint");
        const notices = () => all(ada.paginate("/api/logs", { level: "warn" }));
        await until(async () => (await notices()).length > 0);
        await ada.request("DELETE", `/api/blobs/${filler.$blob}`);
        await ada.result(id);
        stop.abort();
        await working;
        assert.deepEqual((await notices()).map((line) => line.message), [`the result waits for space: ${errors[0].message}`]);
    """)


def test_long_output_arrives_whole_and_in_order(one, javascript):
    javascript([one], """
        const pieces = ["a", `\\n${"🍄".repeat(300_000)}`, "", "z"];
        await register("eva");
        const working = connect("eva").work((_, task) => (stop.abort(), pieces.forEach(task.output)), { signal: stop.signal });
        const { id } = await ada.postTask("write", null, { to: "eva" });
        await working;
        let text = "";
        for (let page = { more: true }; page.more; ) {
          page = await ada.request("GET", `/api/tasks/${id}/events`, undefined, { params: { cursor: page.cursor } });
          for (const event of page.events) if (event.topic.endsWith(".output")) text += event.data.text;
        }
        assert.deepEqual([errors, text === pieces.join("")], [[], true]);
    """)


def test_the_last_of_concurrent_checkpoints_is_kept(one, javascript):
    javascript([one], """
        await register("eva");
        const working = connect("eva").work(async (_, task) => {
          if (task.lastCheckpoint) return stop.abort(), task.lastCheckpoint.page;
          const refused = { page: 2, file: { $blob: `sha256:${"0".repeat(64)}` } };
          await Promise.allSettled([{ page: 1, text: "x".repeat(1 << 20) }, refused, { page: 3 }].map(task.checkpoint));
          throw new Error("again");
        }, { signal: stop.signal });
        const { id } = await ada.postTask("read", null, { to: "eva" });
        await working;
        assert.equal((await ada.waitForTask(id)).result, 3);
    """)


def test_binary_data_is_stored_or_refused_wherever_it_is(one, javascript):
    javascript([one], """
        const metadata = { bytes: Uint8Array.of(0, 255) };
        const [parts, input] = [[{ text: "a", metadata }], { toJSON: () => ({ bytes: { toJSON: () => Buffer.of(0, 255) } }) }];
        await register("eva");
        const working = connect("eva").work(async (given, task) => {
          stop.abort();
          await task.checkpoint(input);
          return [given, task.metadata, task.lastCheckpoint, task.parts, task.parts[0].metadata.bytes.length];
        }, { signal: stop.signal });
        const { id } = await ada.postTask("echo", input, { to: "eva", metadata, parts });
        await working;
        assert.deepEqual((await ada.waitForTask(id)).result, [metadata, metadata, metadata, parts, 2]);

        await assert.rejects(ada.store({ vector: new Float32Array(2) }), /vector: .*Float32Array/);
        await assert.rejects(ada.request("PUT", "/api/context/global/raw", { value: input }), /binary data/);
        const odd = { at: new Date(0), no: undefined, list: [, NaN, () => {}, Object("a")], toJSON() { return { ...this }; } };
        assert.deepEqual(await ada.store(odd), JSON.parse(JSON.stringify(odd)));
    """)


def test_context_prefixes_concurrency_keys_and_deletion(one, javascript):
    javascript([one], """
        const [namespace, later] = ["threads", new Date(Date.now() + 3_600_000)];
        const keys = async (options) => (await all(ada.listContext({ namespace, ...options }))).map((it) => it.key);
        for (const key of ["a/1", "a/2", "b/1", "c"]) await ada.setContext(key, 1, { namespace });
        assert.deepEqual(await keys({ prefix: "a/", order: "desc" }), ["a/2", "a/1"]);
        for (const key of ["c", "c"]) await ada.deleteContext(key, { namespace });
        for (const key of ["", "."]) await assert.rejects(ada.deleteContext(key, { namespace }), TypeError);
        await assert.rejects(ada.clearContext(namespace, { prefix: "" }), { status: 400 });
        assert.deepEqual([await ada.clearContext(namespace, { prefix: "a/" }), await keys()], [2, ["b/1"]]);
        assert.deepEqual([await ada.clearContext(namespace), await keys()], [1, []]);

        await register("bob");
        await ada.request("PUT", "/api/workflows/turn", { steps: [{ id: "a", agent: "bob", input: "{{input}}" }] });
        const [log, options] = [[], { concurrencyKey: "chat" }];
        for (const id of ["t1", "t2"]) await ada.postTask(id, id, { id, to: "bob", ...options });
        for (const id of ["e1", "e2"]) await ada.start("turn", id, { id, ...options });
        const working = bob.work(async (input, task) => {
          log.push(`${task.concurrencyKey} ${input}`);
          if (input === "t1") await once(task.signal, "abort");
          log.push("end");
        }, { concurrency: 4, clusterConcurrency: 3, signal: stop.signal });
        await until(() => log.length);
        assert.equal((await ada.request("GET", "/api/agents/bob")).cluster_concurrency, 3);
        await assert.rejects(ada.deleteTask("t1"), { status: 409 });
        await assert.rejects(ada.postTask("d", 1, { forTask: "t1" }), { status: 403, field: "for_task" });
        await assert.rejects(ada.start("turn", 1, { forTask: "t1" }), { status: 403, field: "for_task" });
        await ada.cancelTask("t1");
        await ada.result("e2");
        assert.deepEqual(log, ["t1", "t2", "e1", "e2"].flatMap((id) => [`chat ${id}`, "end"]));
        stop.abort();
        await working;

        await ada.deleteTask("t1");
        await ada.deleteExecution("e1");
        assert.deepEqual([await ada.deleteTasks(new Date(1_000)), await ada.deleteExecutions(later, { status: "failed" })], [0, 0]);
        assert.deepEqual([await ada.deleteTasks(later, { agent: "bob" }), await ada.deleteExecutions(later, { workflow: "turn" })], [1, 1]);
        assert.deepEqual(errors, []);
    """)


def test_only_safe_requests_are_retried(javascript):
    javascript([], """
        let replies, requests;
        const server = createServer((request, response) => {
          requests.push(request);
          const [status, code] = replies.shift() ?? [200];
          if (!status) return request.socket.destroy();
          response.writeHead(status, { Location: "/elsewhere", Connection: "close" }).end(JSON.stringify({ code, message: "m" }));
        });
        await once(server.listen(0, "127.0.0.1"), "listening");
        const url = `127.0.0.1:${server.address().port}`;
        const client = connect("ada", url, { token: "secret" });
        async function count(reply, call) {
          [replies, requests] = [[reply], []];
          const error = await call().then(() => null, (error) => error);
          assert.equal(error === null, requests.length === 2);
          return requests.length;
        }
        for (const [reply, idempotent, other] of [
          [[503, "catching_up"], 2, 2], [[429, "rate_limited"], 2, 2], [[507, "disk_full"], 2, 2],
          [[504, "ack_timeout"], 2, 1], [[502], 2, 1], [[], 2, 1],
          [[500, "internal_error"], 1, 1], [[507, "limit_reached"], 1, 1], [[307], 1, 1],
        ]) {
          assert.equal(await count(reply, () => client.publish("a", "t")), idempotent, `${reply}`);
          assert.deepEqual([requests[0].headers["hypha-ack"], requests[0].headers.authorization], ["peer", "Bearer secret"]);
          for (const call of [() => client.answer("t", "a"), () => client.request("POST", "/a")]) {
            assert.equal(await count(reply, call), other, `${reply} ${call}`);
          }
        }
        assert.equal(await count([307], () => client.events("a")), 1);
        await assert.rejects(client.request("GET", "@example.org"), TypeError);
        await new Promise((closed) => server.close(closed));
        const impatient = connect("ada", url, { retryTimeoutMs: 0 });
        await assert.rejects(impatient.receive(), { name: "ClusterUnreachable", maybeExecuted: false });
    """)


def test_a_page_from_another_origin(make_cluster, javascript_project):
    (javascript_project / "index.html").write_text("<title>client</title>")
    with Site(javascript_project) as site:
        node = make_cluster(1, extra=("--origin", site.url)).start()[0]
        page = Page(f"{site.url}/index.html")
        try:
            assert page.run("""import("./hypha.mjs").then(async ({ Client }) => {
                const client = new Client("NODE_URL", { agent: "ada" });
                const events = await client.events("a");
                for (const key of ["x", "y"]) await client.setContext(key, 1);
                for await (const entry of client.paginate("/api/context/global", { limit: 1 })) await client.publish("a", entry.key);
                return [(await events.next()).value.type, (await events.next()).value.type].sort();
            })""".replace("NODE_URL", node.url)) == ["x", "y"]
            assert page.run("""import("./hypha.mjs").then(async ({ Client }) => {
                const client = new Client("NODE_URL");
                const file = new File(["seven ants"], "a.txt", { type: "text/plain" });
                await client.setContext("form", { file, text: "x".repeat(2_000_000) });
                const { value } = await client.getContext("form");
                const copies = await Promise.all(Array.from({ length: 8 }, () => client.upload(file.stream())));
                const part = await client.download(copies[7], { start: 6 });
                return [value.file.name, value.file.media_type, value.text.length, new TextDecoder().decode(part)];
            })""".replace("NODE_URL", node.url)) == ["a.txt", "text/plain", 2_000_000, "ants"]
        finally:
            page.close()


def test_declared_and_real_members_are_the_same(three, javascript):
    text = (PACKAGE / "hypha.d.mts").read_text()
    classes = re.findall(r"^export class (\w+)(.*?)^\}", text, re.M | re.S)
    declared = {name: sorted({"constructor", *re.findall(r"^  (\w+)[<(]", body, re.M)}) for name, body in classes}
    for name in ("Task", "Chat"):
        body = re.search(rf"^export interface {name} \{{(.*?)^\}}", text, re.M | re.S)[1]
        declared[name] = sorted(re.findall(r"^  (?:readonly )?(\w+)[<(:]", body, re.M))
    assert declared == json.loads(javascript(three, """
        const real = {};
        for (const name in hypha) real[name] = Object.getOwnPropertyNames(hypha[name].prototype).sort();
        const chat = Object.getPrototypeOf(await ada.chat("any", { join: false }));
        real.Chat = Object.getOwnPropertyNames(chat).filter((name) => name !== "constructor").sort();
        await register("mirror");
        await ada.postTask("reflect", null, { to: "mirror" });
        await connect("mirror").work((_, task) => { real.Task = Object.keys(task).sort(); stop.abort(); }, { signal: stop.signal });
        console.log(JSON.stringify(real));
    """))
