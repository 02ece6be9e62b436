"""The JavaScript client's signals, agents, chats, turns and votes, on three nodes with a key."""

import json

import pytest

from support.access import Guarded, bearer
from support.browser import Page, Site
from support.cluster import poll

AGENTS = ("ada", "bob", "cy")


def tokens_of(cluster) -> dict[str, str]:
    tokens = {agent: cluster.operate("token", "create", agent).strip() for agent in AGENTS}
    for node in cluster:
        poll(lambda: all(node.get("/api/agents", headers=bearer(token)).ok for token in tokens.values()), 20, "the node knows the tokens")
    return tokens


@pytest.fixture(scope="module")
def tokens(guarded):
    return tokens_of(guarded)


@pytest.fixture
def swarm(guarded, tokens, javascript):
    """Runs a script on the module's cluster, in which `cy` uses the last node."""
    def run(script: str, **given):
        ending = "await Promise.all([ada, bob, cy].map((client) => client.close())); assert.deepEqual(errors, []);"
        javascript(guarded, 'const cy = connect("cy", nodes[2]);' + script + ending, tokens, **given)
    return run


@pytest.fixture
def start_guarded(tmp_path):
    started = []

    def start(**options):
        started.append(Guarded(tmp_path, durable=True, **options))
        return started[0].start(40)

    yield start
    for cluster in started:
        cluster.stop()


def test_outcomes_are_ranked_and_guide_the_choice(swarm):
    swarm("""
        for (let n = 0; n < 20; n++) for (const [pattern, score] of [["good", 1], ["bad", false]]) await ada.report("rank", pattern, score);
        const [best, worst] = await ada.rank("rank");
        assert.deepEqual([best.pattern, best.failures, worst.pattern, worst.successes], ["good", 0, "bad", 0]);
        for (const patterns of [["bad", "good"], new Set(["bad", "good"]), new Map([["bad", 1], ["good", 2]]), { bad: 1, good: 2 }]) {
          assert.equal(await ada.choose("rank", patterns), "good");
        }
        const scored = await Promise.all(Array.from({ length: 40 }, () => ada.report("scores", "half", 0.5)));
        assert.deepEqual([...new Set(scored.map((event) => event.type))].sort(), ["penalty", "reward"]);
        await assert.rejects(ada.choose("rank", "good"), /expected several names/);
        for (const outcome of [2, NaN, "yes", undefined]) await assert.rejects(ada.report("rank", "good", outcome), /a score from 0 to 1/);
        await assert.rejects(ada.reward("rank", "good", 1, { parent: [] }), /unknown option parent/);
    """)


def test_signals_are_proposed_followed_and_watched(swarm):
    swarm("""
        const [events, changes] = [await cy.followSignals("ui"), await cy.watchSignals("ui")];
        await ada.propose("elsewhere", "other");
        const proposal = await ada.propose("ui", "tabs", { trace: "design", payload: { why: "fewer clicks" } });
        const change = await next(changes);
        assert.deepEqual([change.scope, change.pattern, change.strength > 0.2], ["ui", "tabs", true]);
        const reward = await ada.reward("ui", null, 0.5, { parents: [proposal], trace: proposal.trace_id });
        assert.deepEqual(reward.signals, ["tabs"]);
        assert((await next(changes)).strength > 0.8);
        const heard = [await next(events), await next(events)];
        assert.deepEqual(heard.map((it) => [it.id, it.trace_id]), [[proposal.id, "design"], [reward.id, "design"]]);
        assert.deepEqual(heard[0].payload, { pattern: "tabs", why: "fewer clicks" });
        const ended = Promise.all([all(events), all(changes)]);
        await cy.close();
        await ended;
        await assert.rejects(ada.request("GET", "/api/stream?signals=true&topic=a"), { status: 400, field: "signals" });
    """)


def test_registrations_and_workers_keep_the_manifest(swarm):
    swarm("""
        const events = await cy.watchAgents();
        await ada.publish("forged", "AgentRetired", { agent_id: "bob" });
        await ada.register({ capabilities: ["dates"], resources: ["gpu"], price: 3, profile: { name: "Ada" } });
        await ada.register({ status: "idle" });
        const found = async (query) => (await cy.findAgents(query)).map((agent) => [agent.agent_id, agent.online_status]);
        await until(async () => `${await found({ capability: "dates", resource: "gpu" })}` === "ada,online");
        assert.deepEqual(await found({ capability: "dates", present: false }), []);

        const working = ada.work(() => stop.abort(), { description: "Parses", signal: stop.signal });
        await ada.postTask("stop", null, { to: "ada" });
        await working;
        const { capabilities, available_resources, price, public_profile, description } = await ada.showAgent("ada");
        assert.deepEqual([capabilities, available_resources, price, public_profile, description], [["dates"], ["gpu"], 3, { name: "Ada" }, "Parses"]);
        assert.equal((await ada.register({ replace: true })).price, null);
        assert((await all(ada.agents())).some((agent) => agent.agent_id === "ada"));

        await ada.retire();
        const types = [];
        for await (const { type } of events) if (types.push(type) && type === "AgentRetired") break;
        assert.deepEqual(types.slice(-2), ["AgentStatusUpdated", "AgentRetired"]);
        await assert.rejects(ada.register({ resource: "gpu" }), /unknown option resource/);
    """)


def test_a_client_whose_agent_is_retired_ends_its_connection(guarded, tokens, javascript):
    javascript(guarded, """
        await bob.register();
        await connect("bob").retire();
    """, tokens)


def test_agents_that_start_at_once_share_one_chat_and_speak_in_turns(swarm):
    swarm("""
        const clients = [ada, connect("bob", nodes[1]), cy];
        let speakers = 0;
        const chats = await Promise.all(clients.map((client) => client.chat("lab", { create: true, topic: "Dates" })));
        await Promise.all(chats.map(async (chat) => {
          for (const round of [1, 2]) {
            await chat.turn(async () => {
              assert.equal(++speakers, 1);
              await chat.say(round);
              speakers--;
            });
          }
        }));
        const read = [];
        await until(async () => read.push(...(await chats[0].read())) === 6);
        assert(read.every((message) => message.token > 0));
        const members = await chats[0].members();
        assert.deepEqual(members.map((it) => it.role).sort(), ["member", "member", "owner"]);
        assert.deepEqual(members.filter((it) => it.present).map((it) => it.agent_id).sort(), ["ada", "bob", "cy"]);
        await clients[1].close();
    """)


def test_messages_are_read_followed_and_marked(swarm):
    swarm("""
        const [mine, theirs] = [await ada.chat("news", { create: true }), await bob.chat("news")];
        const contents = (messages) => messages.map((message) => message.content);
        const unread = async () => (await bob.request("GET", "/api/agents/bob/unread")).chats.find((it) => it.chat_id === "news").unread;
        for (let n = 0; n < 105; n++) await mine.say(n);
        assert.deepEqual([(await theirs.read()).length, await theirs.read()], [105, []]);
        const { cursor } = theirs;
        for (const content of ["a", "b", "c"]) await mine.say(content);
        await theirs.markRead();
        assert.equal(await unread(), 3);

        // A reader that stops within a page neither loses nor repeats a message.
        for await (const message of await theirs.follow()) if (message.content === "a") break;
        assert.deepEqual(contents(await theirs.read()), ["b", "c"]);
        assert.deepEqual([contents(await theirs.read({ cursor })), contents(await theirs.read({ last: 1 }))], [["a", "b", "c"], ["c"]]);

        const [live, events] = [await (await bob.chat("news")).follow({ signal: stop.signal }), await bob.events("Messages")];
        const large = { text: "é".repeat(100_000), bytes: Uint8Array.of(0, 255) };
        const sent = await mine.say(large, { to: "bob", private: true });
        const received = await next(live);
        assert.deepEqual([received.id, received.from, received.is_private, received.content], [sent.id, "ada", true, large]);
        assert.equal((await next(events)).data.message_id, sent.id);
        const ended = all(live);
        stop.abort();
        assert.deepEqual(await ended, []);

        await (await ada.privateChat("bob")).say("between us");
        assert.deepEqual(contents(await (await bob.privateChat("ada")).read()), ["between us"]);
        await theirs.leave();
        assert(!(await all(bob.chats())).some((chat) => chat.id === "news"));
    """)


def test_a_turn_is_passed_after_errors_timeouts_and_aborts(swarm):
    swarm("""
        const [mine, theirs] = [await ada.chat("turns", { create: true }), await bob.chat("turns")];
        const state = () => mine.speaker().then((it) => [it.current_speaker, it.queue]);
        await assert.rejects(mine.turn(() => { throw new RangeError("broken"); }), RangeError);
        assert.deepEqual(await state(), [null, []]);

        await mine.takeTurn();
        await assert.rejects(theirs.turn(assert.fail, { timeoutMs: 100 }), { name: "TimeoutError" });
        assert.deepEqual(await state(), ["ada", []]);
        for (const interrupt of [() => stop.abort(), () => bob.close()]) {
          const waiting = assert.rejects(theirs.turn(assert.fail, stop.signal.aborted ? {} : { signal: stop.signal }), { name: "AbortError" });
          await until(async () => (await state())[1].length);
          interrupt();
          await waiting;
          assert.deepEqual(await state(), ["ada", []]);
        }
        for (const _ of [1, 2]) await mine.passTurn();

        await mine.turn(async () => {
          await assert.rejects(mine.turn(assert.fail), /inside its own turn/);
          assert.deepEqual(await state(), ["ada", []]);
        });
        await mine.setRules({ moderator: "ada" });
        const moderated = theirs.turn((speaker) => speaker.current_speaker);
        await until(async () => (await state())[1].length);
        await mine.grantTurn();
        assert.equal(await moderated, "bob");
    """)


def test_a_turn_is_taken_again_unless_it_is_strict_or_its_block_has_read(start_guarded, javascript):
    cluster = start_guarded()
    javascript(cluster, """
        const [mine, theirs] = [await ada.chat("lab", { create: true }), await bob.chat("lab")];
        const speakAfter = (action) => theirs.turn(async ({ token }) => (await action(), (await theirs.say("late")).token > token));
        assert(await speakAfter(() => mine.endTurn()));
        await mine.setRules({ strict: true });
        await assert.rejects(speakAfter(() => mine.endTurn()), { reason: "turn_ended" });
        await mine.setRules({ strict: false });
        await assert.rejects(speakAfter(() => theirs.read().then(() => mine.endTurn())), { reason: "turn_ended" });
        const interrupt = async () => (await theirs.read(), await mine.endTurn(), await mine.say("first"), theirs.takeTurn());
        await assert.rejects(speakAfter(interrupt), { reason: "chat_changed" });
        assert.deepEqual((await mine.read()).map((it) => it.content), ["late", "first"]);
        await Promise.all([ada.close(), bob.close()]);
    """, tokens_of(cluster))


def test_concurrent_turns_of_one_agent_follow_each_other(swarm):
    swarm("""
        const twin = connect("ada", nodes[1]);
        const mine = await ada.chat("queue", { create: true });
        const handles = [mine, mine, await ada.chat("queue"), await twin.chat("queue")];
        let speakers = 0;
        const granted = await Promise.all(handles.map((chat) => chat.turn(async ({ token }) => {
          assert.equal(++speakers, 1);
          assert.equal((await chat.say("Hi")).token, token);
          speakers--;
          return token;
        })));
        assert.equal(new Set(granted).size, 4);

        let [token, isDone] = [undefined, false];
        const holding = mine.turn((speaker) => ((token = speaker.token), until(() => isDone)));
        await until(() => token);
        await assert.rejects(handles[2].turn(assert.fail, { timeoutMs: 50 }), { name: "TimeoutError", message: /in this process/ });
        for (const interrupt of [() => stop.abort(), () => twin.close()]) {
          const waiting = handles[3].turn(assert.fail, stop.signal.aborted ? {} : { signal: stop.signal });
          interrupt();
          await assert.rejects(waiting, { name: "AbortError" });
        }
        assert.equal((await mine.speaker()).token, token);
        isDone = true;
        await holding;

        // A call that was scheduled during a turn is not nested once that turn is over.
        let resume, later;
        await mine.turn(() => void (later = new Promise((resolve) => (resume = resolve)).then(() => mine.turn(() => "later"))));
        resume();
        assert.equal(await later, "later");
    """)


def test_an_ended_turn_is_reported_once_outside_turn_and_after_its_last_message(swarm):
    swarm("""
        const [mine, theirs] = [await ada.chat("ended", { create: true }), await bob.chat("ended")];
        await theirs.takeTurn();
        await mine.endTurn();
        await assert.rejects(theirs.say("late"), { reason: "turn_ended" });
        await theirs.say("free");
        await mine.setRules({ maxMessages: 1 });
        await theirs.turn(async () => {
          await theirs.read({ last: 0 });
          await theirs.say("only");
          await assert.rejects(theirs.say("too many"), { reason: "turn_ended" });
        });
        assert.deepEqual((await mine.read()).map((it) => it.content), ["free", "only"]);
    """)


def test_the_timeout_of_a_turn_limits_its_retries(start_guarded, javascript):
    cluster = start_guarded()
    javascript(cluster, """
        // If the client's limit applied, the script would never end.
        const cy = connect("cy", nodes[0], { retryTimeoutMs: Infinity });
        const chat = await cy.chat("lab", { create: true });
        await chat.setRules({ strict: true });
        for (const pid of pids.slice(1)) process.kill(pid, "SIGKILL");
        await until(async () => (await cy.request("GET", "/api/cluster")).reachable === 1);
        await assert.rejects(chat.takeTurn({ timeoutMs: 500 }), { code: "no_majority" });
        await cy.close();
        process.kill(pids[0], "SIGKILL");
        await assert.rejects(chat.turn(assert.fail, { timeoutMs: 500 }), { name: "ClusterUnreachable" });
    """, tokens_of(cluster))


def test_joining_a_chat_holds_a_connection_for_the_agent_of_the_token(guarded, tokens, javascript):
    javascript(guarded, """
        for (const _ of ["unregistered", "registered"]) {
          const me = new Client(nodes, { token: given.token });
          const chat = await me.chat("presence", { create: true });
          const sessions = async () => (await me.request("GET", "/api/presence/dee").catch(() => null))?.sessions.length ?? 0;
          assert.equal(await sessions(), 1);
          assert.equal((await chat.turn(() => chat.say("Hi"))).from, "dee");
          assert.equal((await me.report("presence", "a", true)).agent_id, "dee");
          assert.deepEqual((await all(me.chats())).map((it) => it.id), ["presence"]);
          await me.close();
          await until(async () => (await sessions()) === 0);
        }
    """, tokens, token=guarded.operate("token", "create", "dee").strip())


def test_names_that_would_select_something_else_are_refused(swarm):
    swarm("""
        for (const pattern of ["", 7, {}]) {
          for (const verb of ["propose", "reward", "penalize"]) await assert.rejects(ada[verb]("names", pattern), /pattern: expected/);
          await assert.rejects(ada.report("names", pattern, true), /pattern: expected/);
        }
        await assert.rejects(ada.propose("names"), /pattern: expected/);
        for (const field of ["pattern", "value", "action"]) {
          await assert.rejects(ada.reward("names", null, 1, { payload: { [field]: "a" } }), /is reserved/);
        }
        for (const name of [".", ".."]) await assert.rejects(ada.chat(name, { create: true }), /cannot be part of a URL/);
        for (const name of ["", ".", ".."]) {
          for (const verb of ["rank", "showAgent", "showVote", "cancelTask", "deleteContext", "clearContext"]) {
            await assert.rejects(ada[verb](name), /cannot be part of a URL/);
          }
        }
        assert.deepEqual(await ada.rank("%2e%2e"), []);
    """)


def test_an_untrusted_authority_is_reported_and_not_retried(guarded, tokens, javascript):
    javascript(guarded, """
        const [{ execSync }, https] = [await import("node:child_process"), await import("node:https")];
        const pem = execSync("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node -keyout -", { stdio: "pipe" });
        const server = https.createServer({ key: pem, cert: pem });
        let connections = 0;
        await once(server.on("connection", () => connections++).listen(0, "127.0.0.1"), "listening");
        const untrusted = `https://127.0.0.1:${server.address().port}`;
        const me = connect("ada", untrusted, { retryTimeoutMs: 1_000 });
        await assert.rejects(me.rank("a"), /NODE_EXTRA_CA_CERTS.*hypha env/);
        assert.equal(connections, 1);
        await assert.rejects(me.work(assert.fail), /NODE_EXTRA_CA_CERTS/);
        assert.deepEqual(await connect("ada", [untrusted, nodes[0]]).rank("none"), []);
        server.close();
    """, tokens)


def test_errors_advise_calls_of_this_client(guarded, swarm):
    swarm("""
        const [closed, open] = [await ada.chat("closed", { create: true, open: false }), await ada.chat("open", { create: true })];
        await open.setRules({ required: true });
        await bob.register({ status: "offline" });
        for (const [call, reason, advice] of [
          [() => bob.chat("nowhere"), "chat_not_found", "{ create: true }"],
          [() => bob.chat("closed", { create: true }), "chat_closed", "chat.add(name)"],
          [async () => (await bob.chat("open", { join: false })).say("Hi"), "not_a_member", "chat(id)"],
          [async () => (await bob.chat("open")).takeTurn(), "agent_offline", "register("],
          [() => closed.add("nobody"), "agent_not_registered", "register()"],
          [() => open.say("Hi"), "turn_required", "chat.turn("],
          [() => connect("eva").rank("a"), "token_missing", "`token`"],
          [() => connect("guest", nodes, { token: given.reader }).propose("a", "b"), "grant_missing", "a token with this grant"],
        ]) {
          const error = await call().then(assert.fail, (error) => error);
          assert.deepEqual([error.reason, error.message.includes(advice), /\\/api\\//.test(error.message)], [reason, true, false], error);
        }
        await assert.rejects(ada.chat("open", { topic: "Ignored" }), /pass create: true/);
        await closed.add("bob", { role: "guest" });
        assert.deepEqual((await closed.members()).find((it) => it.agent_id === "bob"), { agent_id: "bob", role: "guest", present: false });
        await closed.remove("bob");
        assert.equal((await closed.members()).length, 1);
        await bob.register();
    """, reader=guarded.operate("token", "create", "guest", "--role", "reader").strip())


def test_a_vote(swarm):
    swarm("""
        await Promise.all([ada.register(), bob.register()]);
        const { id } = await ada.openVote("When?", ["friday", "monday"], { voters: ["ada", "bob"], closesInMs: 600_000 });
        await ada.castBallot(id, "monday");
        await assert.rejects(ada.waitForVote(id, { timeoutMs: 0 }), { name: "TimeoutError" });
        await bob.castBallot(id, "monday");
        assert.deepEqual([(await ada.waitForVote(id)).outcome, (await bob.showVote(id)).counts.monday], ["monday", 2]);
    """)


def test_requests_carry_the_trace_of_the_span_or_task(swarm):
    swarm("""
        // The parts of the global object of @opentelemetry/api that the client reads.
        const { AsyncLocalStorage } = await import("node:async_hooks");
        const contexts = new AsyncLocalStorage();
        const active = () => ({ getValue: (key) => contexts.getStore()?.get(key) });
        globalThis[Symbol.for("opentelemetry.js.api.1")] = { context: { active } };
        const traceOf = (digit) => digit.repeat(32);
        function inSpan(digit, body) {
          const span = { spanContext: () => ({ traceId: traceOf(digit), spanId: digit.repeat(16), traceFlags: 1 }) };
          return contexts.run(new Map([[Symbol.for("OpenTelemetry Context Key SPAN"), span]]), body);
        }

        const chat = await bob.chat("traced", { create: true });
        const traces = async () => {
          const [message, event] = [await chat.say("Hi"), await bob.publish("a", "t")];
          return [message.traceparent?.split("-")[1], event.traceparent?.split("-")[1], (await bob.report("t", "a", true)).trace_id];
        };
        assert.deepEqual(await inSpan("a", traces), Array(3).fill(traceOf("a")));
        assert.equal((await traces())[0], undefined);

        // The span in which a worker was started must not hide the traces of its tasks.
        const handler = async () => [await traces(), await inSpan("e", traces)];
        const working = inSpan("b", () => bob.work(handler, { concurrency: 2, signal: stop.signal }));
        await Promise.all(["c", "d"].map(async (digit) => {
          const { id } = await inSpan(digit, () => ada.postTask("trace", null, { to: "bob" }));
          assert.deepEqual((await ada.waitForTask(id)).result, [Array(3).fill(traceOf(digit)), Array(3).fill(traceOf("e"))]);
        }));
        stop.abort();
        await working;
    """)


def test_a_node_dies_during_a_turn(start_guarded, javascript):
    cluster = start_guarded()
    javascript(cluster, """
        const cy = connect("cy", nodes[2]);
        await ada.register({ capabilities: ["dates"], price: 3 });
        const [mine, theirs] = [await ada.chat("lab", { create: true }), await bob.chat("lab")];
        const [messages, changes] = [await theirs.follow(), await bob.watchSignals("dates")];
        let waiting;
        await mine.turn(async () => {
          await mine.say("before");
          waiting = theirs.turn(() => theirs.say("next"));
          await until(async () => (await mine.speaker()).queue.length);
          process.kill(pids[0], "SIGKILL");
          await mine.say("after");
        });
        await waiting;
        const heard = [await next(messages), await next(messages), await next(messages)];
        assert.deepEqual(heard.map((it) => it.content).sort(), ["after", "before", "next"]);

        let change;
        next(changes).then((value) => (change = value));
        await until(async () => (await ada.report("dates", await ada.choose("dates", ["iso"]), true), change));
        await until(async () => (await cy.request("GET", "/api/presence/ada").catch(() => null))?.sessions.some((it) => it.node !== "n1"));
        assert.deepEqual((await cy.findAgents({ capability: "dates" })).map((it) => it.price), [3]);
        await Promise.all([ada.close(), bob.close()]);
        assert.deepEqual(errors, []);
    """, tokens_of(cluster))


def test_the_connection_moves_to_the_node_that_takes_the_requests(guarded, tokens, javascript):
    javascript(guarded, """
        const { request: forward } = await import("node:http");
        let isRefusing = false;
        const proxy = createServer((request, response) => {
          if (isRefusing) return response.writeHead(503).end('{"code": "unavailable"}');
          const headers = { ...request.headers, host: new URL(nodes[0]).host };
          const upstream = forward(nodes[0] + request.url, { method: request.method, headers }, (reply) => {
            reply.pipe(response.writeHead(reply.statusCode, reply.headers));
          });
          response.on("close", () => upstream.destroy());
          request.pipe(upstream.on("error", () => {}));
        });
        await once(proxy.listen(0, "127.0.0.1"), "listening");
        const cy = connect("cy", [`127.0.0.1:${proxy.address().port}`, nodes[1]]);
        await cy.register();
        isRefusing = true;
        await until(async () => `${(await cy.request("GET", "/api/presence/cy").catch(() => null))?.sessions.map((it) => it.node)}` === "n2");
        await cy.close();
        proxy.close().closeAllConnections();
    """, tokens)


def test_both_sides_of_a_partition_talk_and_catch_up(hosts, start_guarded, javascript):
    cluster = start_guarded(hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on)
    javascript(cluster, """
        const { execFileSync } = await import("node:child_process");
        const cy = connect("cy", nodes[2]);
        async function setLink(state, reachable) {
          execFileSync("ip", ["link", "set", "peers3", state]);
          const counts = () => Promise.all([ada, cy].map(async (client) => (await client.request("GET", "/api/cluster")).reachable));
          await until(async () => `${await counts()}` === reachable);
        }
        const chats = await Promise.all([ada, cy].map((client) => client.chat("lab", { create: true })));
        await until(async () => (await Promise.all(chats.map((chat) => chat.members()))).flat().length === 4);
        const [reader, followed] = [await ada.chat("lab"), await (await ada.chat("lab")).follow()];

        await setLink("down", "2,1");
        const secrets = [await ada.chat("secret", { create: true, open: false }), await cy.chat("secret", { create: true, open: false })];
        // Both agents still hold a turn when the partition heals, so one of them must take it again.
        let [holders, hasHealed] = [0, false];
        const speaking = Promise.all(chats.map((chat) => chat.turn(async () => {
          await chat.say("apart");
          holders++;
          await until(() => hasHealed);
          await chat.say("together");
        })));
        await until(() => holders === 2);
        assert.equal((await reader.read()).length, 1);
        await setLink("up", "3,3");
        await until(async () => new Set(await Promise.all(chats.map(async (chat) => (await chat.speaker()).token))).size === 1);
        hasHealed = true;
        await speaking;

        const [read, heard] = [[], []];
        await until(async () => read.push(...(await reader.read())) === 3);
        while (heard.length < 4) heard.push(await next(followed));
        const lines = (messages) => messages.map((it) => `${it.from} ${it.content}`).sort();
        assert.deepEqual(lines(read), ["ada together", "cy apart", "cy together"]);
        assert.deepEqual(lines(heard), ["ada apart", ...lines(read)]);

        await until(async () => (await secrets[1].members(), secrets[1].id !== "secret"));
        await secrets[1].say("still mine");
        assert.deepEqual([(await secrets[0].read()).length, (await secrets[1].read()).length], [0, 1]);
        await Promise.all([ada.close(), cy.close()]);
        assert.deepEqual(errors.map((error) => error.name), ["SingleCopy"]);
    """, tokens_of(cluster))


def test_an_agent_keeps_learning_without_the_node_that_has_its_last_report(hosts, start_guarded, javascript):
    cluster = start_guarded(hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on)
    javascript(cluster, """
        const { execFileSync } = await import("node:child_process");
        const cy = connect("cy", [nodes[2], nodes[0]], { ack: "local" });
        execFileSync("ip", ["link", "set", "peers3", "down"]);
        await until(async () => (await cy.request("GET", "/api/cluster")).reachable === 1);
        await cy.report("dates", "iso", true);
        process.kill(pids[2], "SIGKILL");
        assert.equal(await cy.choose("dates", ["iso"]), "iso");
        await Promise.all([ada.close(), cy.close()]);
    """, tokens_of(cluster))


def test_a_page_imports_the_client_from_a_node_and_joins_a_swarm(start_guarded, tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("<title>swarm</title>")
    with Site(tmp_path / "site") as site:
        cluster = start_guarded(extra=("--origin", site.url))
        page = Page(f"{site.url}/index.html")
        try:
            page.run(f"[globalThis.nodes, globalThis.tokens] = {json.dumps([[node.url for node in cluster], tokens_of(cluster)])}")
            assert page.run("""import(`${nodes[0]}/clients/hypha.mjs`).then(async ({ Client }) => {
                globalThis.ada = new Client(nodes, { agent: "ada", token: tokens.ada });
                await ada.register({ capabilities: ["dates"] });
                globalThis.chat = await ada.chat("lab", { create: true });
                globalThis.messages = await chat.follow();
                const changes = await ada.watchSignals("dates");
                await ada.report("dates", await ada.choose("dates", { iso: 1 }), true);
                await chat.turn(() => chat.say("before"));
                return [(await changes.next()).value.pattern, (await messages.next()).value.content];
            })""") == ["iso", "before"]
            cluster[0].kill()
            assert page.run("chat.turn(() => chat.say('after')).then(() => messages.next()).then((it) => it.value.content)") == "after"
        finally:
            page.close()
