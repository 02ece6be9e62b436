import Testing

@testable import CRDT
@testable import Engine
@testable import JSON
@testable import ServiceKit
@testable import Work

private let ada = ReplicaID(0xa)
private let bob = ReplicaID(0xb)
private let cyd = ReplicaID(0xc)

private func terms(_ body: String) -> TaskTerms {
    let text = Array("{\"description\":\"d\"\(body.isEmpty ? "" : ",")\(body)}".utf8)
    var terms = try! TaskTerms(json: JSONValue(text))
    (terms.id, terms.createdBy) = ("t", "boss")
    return terms
}

extension TaskDecider.Input {
    fileprivate static func fail(_ agent: Name, _ token: FencingToken, reason: String?) -> Self {
        .fail(agent, token, FailureReport(reason: reason))
    }
}

/// One task as one node decides about it, in whose log it stands unless a test says otherwise.
private struct Desk {
    var state: TaskState
    var me = ada
    var decides = true
    var present: Set<ReplicaID> = [ada, bob, cyd]
    var majority = Majority(reachable: 3, needed: 2)
    var nowMs: UInt64 = 1_000_000
    private(set) var told: [String] = []
    private(set) var merits: [String] = []

    init(_ body: String = "") {
        state = TaskState(terms(body), created: HybridTimestamp(milliseconds: 1_000_000, replica: ada))
    }

    var decider: TaskDecider {
        TaskDecider(
            state,
            ClusterView(me: me, decides: decides, present: present, majority: majority, nowMs: nowMs))
    }

    /// Gives one input; returns the refusal if it is refused.
    @discardableResult
    mutating func feed(_ input: TaskDecider.Input) -> NodeError? {
        var decider = decider
        var effects: [TaskDecider.Effect] = []
        do throws(NodeError) { try decider.handle(input, into: &effects) } catch { return error }
        for effect in effects {
            switch effect {
            case .set(let field, let value):
                if field == "claim/\(me)" {
                    #expect(decider.state.claims.first { $0.node == me }?.encoded() == value)
                    var claim = try? TaskClaim.jsonType.read(stored: value, at: field)
                    claim?.node = me
                    claim?.writer = "\(me)"
                    #expect(claim == decider.state.claims.first { $0.node == me })
                }
            case .count(let merit, let agent, _, _): merits.append("\(merit.rawValue) \(agent)")
            case .publish(let one): told.append("\(one.kind.rawValue) \(one.agent ?? "-")\(one.isFinal ? "." : "")")
            }
        }
        state = decider.state
        return nil
    }

    mutating func claim(_ agent: Name) -> NodeError? { feed(.claim(agent, leaseMs: nil)) }
    mutating func complete(_ agent: Name, _ token: FencingToken?) -> NodeError? {
        feed(.complete(agent, token ?? FencingToken(rawValue: 1)!, TaskOutput(value: .string("done by \(agent)"))))
    }
    mutating func beat(_ agent: Name, _ token: FencingToken) -> NodeError? { feed(.heartbeat(agent, token)) }
    /// Time passes until something is due.
    mutating func wait() {
        guard let due = state.dueMs else { return }
        nowMs = due
        feed(.due(due))
    }
    var token: FencingToken? { state.claimed?.token }
    var agent: Name? { state.result?.agent ?? state.claimed?.agent }

    /// What another node has written is read here.
    mutating func merge(_ other: Desk) {
        for claim in other.state.claims where claim.node == other.me { state.record.set(claim) }
        for result in other.state.results where result.node == other.me { state.record.set(result) }
    }
}

@Suite("The task state machine")
struct TaskDeciderTests {
    @Test("A claim whose token was also issued for void work is not counted", arguments: [false, true])
    func ambiguousClaim(isStrict: Bool) throws {
        var desk = Desk(isStrict ? #""strict":true"# : "")
        #expect(desk.claim("x") == nil)
        desk.feed(.confirm)
        let first = try #require(desk.state.claimed)
        // The other side has made two attempts.
        var second = TaskAttempt(first)
        second.token = FencingToken.next(after: (first.token, ada), by: ada)
        second.lastToken = second.token
        var offer = Offer(desk.state.address, execution: "e", workflow: "w", step: "t")
        offer.voidAttempts = [TaskAttempt(first), second]
        offer.lastVoidToken = second.token
        desk.state = TaskState(desk.state.terms, created: desk.state.created, desk.state.record, offer: offer)

        desk.feed(.check(agentHasRetired: false))
        if isStrict {
            #expect(desk.state.status == .claimed, "its agent may still work")
            desk.wait()
        }
        #expect(desk.state.status == .open)
        #expect(desk.claim("x") == nil)
        desk.feed(.confirm)
        let again = try #require(desk.state.claimed)
        #expect(again.attempt == 1 && again.firstToken > second.token)
        #expect(!desk.state.isAmbiguous)
    }

    @Test("A report that was stored as late completes the task if it is repeated when its work counts again")
    func repeatedLateResult() throws {
        var desk = Desk()
        #expect(desk.claim("x") == nil)
        let claimed = try #require(desk.state.claimed)
        var late = TaskResult(of: TaskAttempt(claimed), TaskOutput(value: .string("done by x")), at: desk.nowMs)
        late.isLate = true
        desk.state.record.set(late)

        #expect(desk.complete("x", claimed.token) == nil)
        #expect(desk.state.status == .completed)
    }

    @Test("The token holder claims, renews and completes a task once, and the completion is counted")
    func work() {
        var desk = Desk()
        #expect(desk.state.status == .open)
        #expect(desk.claim("x") == nil && desk.state.status == .claimed)
        let token = desk.token!
        desk.nowMs += 1_000
        #expect(desk.claim("x") == nil && desk.token == token, "renewed")
        #expect(desk.state.claimed?.lease.untilMs == desk.nowMs + 300_000 && desk.state.claimed?.attempt == 1)
        let refusal = desk.claim("y")
        #expect(refusal?.status == 409)
        #expect(refusal?.message.contains("claimed by x until 1970-01-01T00:21:41.000Z") == true)
        #expect(desk.complete("y", token)?.message.contains("does not belong to y: it is claimed by x") == true)
        #expect(
            desk.complete("x", FencingToken(rawValue: token.rawValue + 1))?.message.contains("unknown token") == true)
        #expect(desk.complete("x", token) == nil && desk.state.status == .completed)
        #expect(desk.complete("x", token) == nil, "asked again, it was done already")
        #expect(desk.claim("y")?.message.contains("was completed by x") == true)
        #expect(desk.feed(.fail("x", token, reason: nil))?.status == 409)
        #expect(desk.feed(.cancel(by: "boss"))?.status == 409)
        #expect(desk.told == ["TaskClaimed x", "TaskCompleted x."] && desk.merits == ["completed x"])
    }

    @Test("A failed task is retried with exponential backoff until its attempts are exhausted")
    func retries() {
        var desk = Desk("\"retry_ms\":100")
        for (attempt, pause) in [(1, 100), (2, 200)] as [(Int, UInt64)] {
            #expect(desk.claim("x") == nil && desk.state.claimed?.attempt == attempt)
            let token = desk.token!
            #expect(desk.feed(.fail("x", token, reason: "tired")) == nil && desk.state.status == .waiting)
            #expect(desk.feed(.fail("x", token, reason: "tired")) == nil, "asked again, it was done already")
            #expect(desk.state.dueMs == desk.nowMs + pause)
            let refusal = desk.claim("y")
            #expect(refusal?.status == 409 && refusal?.message.contains("failed \(attempt) of 3 times") == true)
            #expect(desk.beat("x", token)?.message.contains("your claim under token") == true)
            desk.wait()
            #expect(desk.state.status == .open)
        }
        let old = desk.state.highest!.token
        #expect(desk.claim("y") == nil)
        let stale = desk.beat("x", old)
        #expect(stale?.status == 409 && stale?.message.contains("stale token \(old.rawValue)") == true)
        #expect(stale?.message.contains("claimed by y until") == true)
        #expect(desk.feed(.fail("y", desk.token!, reason: nil)) == nil && desk.state.status == .failed)
        #expect(desk.claim("x")?.message.contains("has failed 3 times") == true)
        #expect(desk.merits == ["failed x", "failed x", "failed y"])
        #expect(desk.told.suffix(2) == ["TaskClaimed y", "TaskFailed y."])
    }

    @Test("The backoff doubles up to an hour")
    func pauses() {
        let terms = terms("\"retry_ms\":1000,\"max_attempts\":100")
        let rows: [(Int, UInt64)] = [
            (0, 1_000), (1, 1_000), (2, 2_000), (3, 4_000), (12, 2_048_000), (13, 3_600_000), (99, 3_600_000),
        ]
        for (attempt, pause) in rows { #expect(terms.pauseMs(after: attempt) == pause) }
    }

    @Test("An expired lease counts as a failure, and its token becomes invalid")
    func lease() {
        var desk = Desk("\"lease_ms\":500,\"max_attempts\":1")
        _ = desk.claim("x")
        let token = desk.token!
        desk.feed(.due(desk.state.dueMs! - 1))
        #expect(desk.state.status == .claimed, "that was another lease's")
        desk.wait()
        #expect(desk.state.status == .failed && desk.merits == ["failed x"])
        #expect(desk.complete("x", token)?.message.contains("the lease of x has ended") == true)
    }

    @Test("A task ends at its deadline, even if it is claimed")
    func deadline() {
        for isClaimed in [false, true] {
            var desk = Desk("\"deadline_at\":1000400")
            if isClaimed { _ = desk.claim("x") }
            #expect(desk.state.dueMs == 1_000_400)
            desk.wait()
            #expect(desk.state.status == .expired && desk.merits == (isClaimed ? ["failed x"] : []))
            #expect(desk.claim("y")?.message.contains("deadline of task t has passed") == true)
        }
    }

    @Test("A cancellation is final")
    func cancelled() {
        var desk = Desk()
        _ = desk.claim("x")
        let token = desk.token!
        #expect(desk.feed(.cancel(by: "boss")) == nil && desk.state.status == .cancelled)
        #expect(desk.feed(.cancel(by: "boss")) == nil, "asked again, it was done already")
        #expect(desk.complete("x", token)?.message.contains("was cancelled") == true)
        #expect(desk.claim("x")?.message.contains("was cancelled") == true)
        #expect(desk.state.endedMs == desk.nowMs && desk.state.dueMs == nil)
    }

    @Test("Only an assignee may claim a task, and a strict task needs a majority of the cluster")
    func mayNot() {
        var desk = Desk("\"assigned_to\":\"y\",\"strict\":true")
        let refusal = desk.claim("x")
        #expect(refusal?.status == 403 && refusal?.message.contains("is reserved for y") == true)
        desk.majority = Majority(reachable: 2, needed: 3)
        let minority = desk.claim("y")
        #expect(minority?.status == 503 && minority?.message.contains("reaches 2 nodes and needs 3") == true)
        desk.majority = Majority(reachable: 3, needed: 3)
        #expect(desk.claim("y") == nil)
        desk.majority = Majority(reachable: 2, needed: 3)
        #expect(
            desk.claim("y")?.status == 503,
            "nor may it renew its claim there: the other side may have given the task away")
    }

    @Test("A completed task is rated once")
    func rated() {
        var desk = Desk()
        #expect(desk.feed(.rate(1, by: "boss"))?.message.contains("is open") == true)
        _ = desk.claim("x")
        _ = desk.complete("x", desk.token)
        #expect(desk.feed(.rate(-1, by: "boss")) == nil)
        #expect(desk.feed(.rate(-1, by: "boss")) == nil, "asked again, it was done already")
        #expect(desk.feed(.rate(1, by: "boss"))?.message.contains("was already rated -1") == true)
        #expect(desk.merits == ["completed x", "down x"])
    }

    @Test("The coordinator reopens the task of an agent that retires")
    func retired() {
        var desk = Desk()
        _ = desk.claim("x")
        var other = desk
        (other.me, other.decides) = (bob, false)
        other.feed(.check(agentHasRetired: true))
        #expect(other.state.status == .claimed)
        desk.feed(.check(agentHasRetired: true))
        #expect(desk.state.status == .open && desk.merits.isEmpty && desk.told.last == "TaskReopened x")
    }

    @Test("A node that takes over continues in a higher term, and the returning node reports no conflict")
    func takeover() {
        var desk = Desk()
        _ = desk.claim("x")
        let old = desk.token!
        (desk.me, desk.present) = (bob, [bob, cyd])
        #expect(desk.claim("y")?.status == 409, "it respects the claim")
        #expect(desk.claim("x") == nil && desk.token!.term == old.term + 1, "renewed, under a token of its own")
        #expect(desk.complete("x", old) == nil, "every token of the attempt counts")
        (desk.me, desk.present) = (ada, [ada, bob, cyd])
        let told = desk.told.count
        desk.feed(.check(agentHasRetired: false))
        #expect(desk.told.count == told && desk.decider.conflicts(sinceMs: 0).isEmpty)
        #expect(desk.complete("x", desk.state.result!.token) == nil)
    }

    @Test("A node that takes over an unclaimed task starts in a higher term than the task's own node")
    func firstTerm() {
        var here = Desk()
        var there = here
        there.me = bob
        _ = here.claim("x")
        _ = there.claim("y")
        #expect(here.token!.term == 1 && there.token!.term == 2)
    }

    @Test("If both sides grant a claim, the higher token wins, and the node that granted the other revokes it")
    func bothClaim() {
        var here = Desk()
        var there = here
        (there.me, there.present, here.present) = (bob, [bob, cyd], [ada])
        _ = here.claim("x")
        _ = there.claim("y")
        let lost = here.token!
        here.merge(there)
        there.merge(here)
        (here.present, there.present, there.decides) = ([ada, bob, cyd], [ada, bob, cyd], false)
        for desk in [here, there] {
            let conflicts = desk.decider.conflicts(sinceMs: desk.nowMs)
            #expect(conflicts.map(\.detail) == ["x, y"] && conflicts.first?.kind == .doubleClaim)
            #expect(conflicts.first?.kept.hasPrefix("claimed by y") == true)
        }
        there.feed(.check(agentHasRetired: false))
        #expect(there.told == ["TaskClaimed y"], "not this node's to revoke")
        here.feed(.check(agentHasRetired: false))
        #expect(here.told.last == "TaskRevoked x" && here.agent == "y" && here.merits.isEmpty)
        #expect(here.beat("x", lost)?.message.contains("claimed by y until") == true)
        here.feed(.check(agentHasRetired: false))
        #expect(here.told.count == 2, "once")
        #expect(here.complete("y", here.token) == nil, "decided by the node whose task it is")
    }

    @Test("A completion on one side wins over a claim on the other, whichever token is higher")
    func completedBeatsClaimed() {
        for completesHere in [true, false] {
            var here = Desk()
            var there = here
            (there.me, there.present, here.present) = (bob, [bob, cyd], [ada])
            _ = here.claim("x")
            _ = there.claim("y")
            let lost = completesHere ? there.token! : here.token!
            if completesHere { _ = here.complete("x", here.token) } else { _ = there.complete("y", there.token) }
            here.merge(there)
            there.merge(here)
            (here.present, there.present, there.decides) = ([ada, bob, cyd], [ada, bob, cyd], false)
            let (winner, loser) = completesHere ? ("x", "y") as (Name, Name) : ("y", "x")
            for desk in [here, there] {
                #expect(desk.state.status == .completed && desk.agent == winner)
                #expect(desk.decider.conflicts(sinceMs: 0).map(\.detail) == ["x, y"])
            }
            here.feed(.check(agentHasRetired: false))
            there.feed(.check(agentHasRetired: false))
            #expect((completesHere ? there : here).told.last == "TaskRevoked \(loser)")
            #expect((here.told + there.told).filter { $0.hasPrefix("TaskRevoked") }.count == 1)
            here.merge(there)
            let stale = here.complete(loser, lost)
            #expect(
                stale?.status == 409 && stale?.message.contains("completed by \(winner)") == true,
                "\(stale?.message ?? "")")
        }
    }

    @Test("If both sides complete a task, both count as work; the first result wins, and the other is revoked")
    func bothComplete() {
        var here = Desk()
        var there = here
        (there.me, there.present, here.present) = (bob, [bob, cyd], [ada])
        for (agent, isHere) in [("x", true), ("y", false)] as [(Name, Bool)] {
            if isHere {
                here.nowMs += 1
                _ = here.claim(agent)
                _ = here.complete(agent, here.token)
            } else {
                _ = there.claim(agent)
                _ = there.complete(agent, there.token)
            }
        }
        here.merge(there)
        there.merge(here)
        (here.present, there.present, there.decides) = ([ada, bob, cyd], [ada, bob, cyd], false)
        for desk in [here, there] { #expect(desk.decider.conflicts(sinceMs: 0).map(\.detail) == ["x, y"]) }
        here.feed(.check(agentHasRetired: false))
        there.feed(.check(agentHasRetired: false))
        #expect(here.told.last == "TaskRevoked x" && there.told.last == "TaskCompleted y." && here.agent == "y")
        here.feed(.check(agentHasRetired: false))
        #expect(here.told.count == 3, "once")
    }

    @Test("An agent whose connection is lost is not counted as having failed its task")
    func goneAgents() {
        var desk = Desk("\"max_attempts\":1")
        let seat = ConsumerID(node: bob, session: SessionID(.max - 5))
        let worker = Worker(connection: seat, agent: "x", instance: WorkerInstance(text: "first"))
        #expect(desk.feed(.claim("x", leaseMs: nil, at: worker)) == nil)
        #expect(desk.state.claimed?.seat == seat && desk.state.claimed?.attempt == 1)
        // Renewed by a request, the claim still belongs to the connection.
        #expect(desk.claim("x") == nil && desk.state.worker == worker)
        let token = desk.token
        #expect(desk.feed(.lost) == nil && desk.state.status == .open && desk.merits.isEmpty)
        #expect(desk.feed(.lost) == nil && desk.state.status == .open, "nobody has it")
        #expect(desk.claim("y") == nil && desk.state.claimed?.attempt == 1 && desk.token! > token!)
    }

    @Test("Reputation is stored as a PN-counter")
    func reputation() {
        func field(_ name: String, _ value: String) -> DocumentMap.Field {
            DocumentMap.Field(
                name: name, value: Array(value.utf8), stamp: HybridTimestamp(milliseconds: 1, replica: ada))
        }
        let found = Reputation([
            field("completed/\(ada)", "5"), field("completed/\(bob)", "2"), field("failed/\(ada)", "3"),
            field("up/\(bob)", "1"), field("down/\(cyd)", "4"), field("down/nobody", "9"), field("up/\(cyd)", "-1"),
            field("up/\(ada)", "99999999999999999999"), field("other", "1"),
        ])
        #expect(found[.completed] == 7 && found[.failed] == 3 && found[.up] == 1 && found[.down] == 4)
        var counter = PNCounter()
        for (amount, node) in [(5, ada), (2, bob), (-3, ada), (1, bob), (-4, cyd)] as [(Int64, ReplicaID)] {
            counter.add(amount, by: node)
        }
        #expect(found.score == counter.value && found.score == 1)
    }

    @Test("A task keeps its input and metadata, and refuses unknown fields and those that the node computes")
    func keptTerms() throws {
        let all = terms(#""metadata":{"colour":"red"},"input":[1],"skills_required":["a","a"],"strict":true"#)
        #expect(
            all.input.metadata == ["colour": "red"] && all.input.value == [.number(1)] && all.skills == ["a"]
                && all.strict)
        for field in ["colour", "status", "token", "updated_at", "result"] {
            let body = try JSONValue(Array(#"{"description":"d","\#(field)":"x"}"#.utf8))
            #expect(throws: (any Error).self) { try TaskTerms(json: body) }
        }
        #expect(try TaskTerms.jsonType.read(stored: all.encoded(), at: "terms") == all)
        for wrong in ["", "{}", "{\"id\":\"t\"}", "[]"] {
            #expect(throws: NodeError.self) { try TaskTerms.jsonType.read(stored: Array(wrong.utf8), at: "terms") }
        }
    }
}

@Suite("Cleanup and waiting in the task state machine")
struct TaskCleanupTests {
    /// A task whose agent `x` has asked for 5 seconds of cleanup.
    private func running(_ body: String = "") throws -> (Desk, FencingToken) {
        var desk = Desk(body)
        #expect(desk.claim("x") == nil)
        let token = try #require(desk.token)
        var entry = JournalEntry("attempt", .attempt, .completed)
        entry.timeoutMs = 5_000
        let appended = JournalCommit.appending([entry], to: JournalLine(), token: token, isStrict: false, atMs: 0)
        desk.state.record.journal.add(appended.commit)
        return (desk, token)
    }

    @Test("The time for cleanup replaces the deadline and the timeout, and does not run without an agent")
    func timeLimit() throws {
        var (desk, _) = try running(#""timeout_ms":2000,"deadline_at":"1970-01-01T00:16:41Z""#)
        desk.wait()
        #expect(desk.state.cancellation?.expiresMs == 1_006_000)
        desk.feed(.lost)
        #expect(desk.state.isCancellationUnseen && desk.state.dueMs == nil)
        desk.nowMs = 2_000_000
        #expect(desk.claim("y") == nil)
        #expect(desk.state.dueMs == 2_005_000)
        desk.wait()
        #expect(desk.state.isCancellationUnseen && desk.state.isAvailable)
        #expect(desk.claim("y") == nil)
        desk.wait()
        #expect(desk.state.status == .expired && desk.state.cleanup?.status == .timedOut)
    }

    @Test("The timeout of the last attempt leads to cleanup, and is stored only once an agent has the task")
    func finalTimeout() throws {
        var (desk, _) = try running(#""timeout_ms":2000,"max_attempts":1"#)
        desk.wait()
        #expect(desk.state.isCancellationUnseen && desk.state.record.latestCancellation == nil)
        #expect(desk.claim("y") == nil)
        let token = try #require(desk.token)
        desk.feed(.fail("y", token, FailureReport(error: WorkFailure(.deadline, "stopped"))))
        #expect(desk.state.status == .failed && desk.state.failure?.code == .timeout)
        #expect(desk.state.cleanup?.status == .completed && !desk.state.record.hasCleanedUp)
    }

    @Test("The report that ends a cleanup can be repeated, and can rule out a retry", arguments: [false, true])
    func report(cleanedUp: Bool) throws {
        var (desk, token) = try running()
        desk.feed(.cancel(by: "boss"))
        let report = FailureReport(error: WorkFailure(.cancelled, "stopped"), cleanedUp: cleanedUp)
        for _ in 0..<2 { #expect(desk.feed(.fail("x", token, report)) == nil) }
        #expect(desk.state.cleanup?.status == .completed && desk.state.record.hasCleanedUp == cleanedUp)
    }

    @Test("A task that the node fails shows its cleanup as skipped")
    func rejection() throws {
        var (desk, _) = try running()
        desk.feed(.reject("its author lacks a grant"))
        #expect(desk.state.status == .failed && desk.state.cleanup?.status == .skipped)
    }

    @Test("A cleanup that keeps losing its agents fails")
    func losses() throws {
        var (desk, _) = try running()
        desk.feed(.cancel(by: "boss"))
        for _ in 0...TaskDecider.maximumLosses {
            #expect(desk.claim("x") == nil)
            desk.feed(.lost)
        }
        #expect(desk.state.status == .cancelled && desk.state.cleanup?.status == .failed)
    }

    @Test("A result completes a cancelled task, unless that would pay a reward", arguments: [0, 1])
    func result(reward: Int) throws {
        var (desk, token) = try running("\"reward\":\(reward)")
        desk.feed(.cancel(by: "boss"))
        #expect(desk.complete("x", token) == nil)
        #expect(desk.state.status == (reward == 0 ? .completed : .cancelled))
    }

    @Test("A wait postpones the timeout by its length")
    func waiting() throws {
        var (desk, token) = try running(#""timeout_ms":1000"#)
        desk.nowMs += 400
        desk.feed(.heartbeat("x", token))
        desk.feed(.heartbeat("x", token, isWaiting: true))
        desk.nowMs += 3_000
        desk.feed(.heartbeat("x", token))
        #expect(desk.state.dueMs == 1_015_400)
        desk.feed(.heartbeat("x", token, isWaiting: false))
        #expect(desk.state.dueMs == 1_004_000)
    }
}
