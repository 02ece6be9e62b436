import Engine
import Gossip
import JSON
import NodeCore

/// Runs a `DurableFunction` under one claim, as an SDK does. It has one request in flight, which it repeats at other
/// nodes until that is accepted or refused.
final class JournalWorker {
    struct Line {
        var head: String?
        var entries: [JSON] = []
        var position = DurableFunction.Position()
    }

    private enum Action {
        case read
        case append([String])
        case suspend
        /// `complete` or `fail`, with further fields.
        case report(String, String)
        /// Releases the claim, and then tries to append without it.
        case vanish, appendWithoutClaim
    }

    private final class Pending {
        let action: Action
        /// See `FunctionRun.noteCommit`.
        let floor: Int
        var tries = 0, dueAt: UInt64 = 0
        /// A successful response that the worker has treated as lost.
        var dropped: JSON?

        init(_ action: Action, floor: Int) { (self.action, self.floor) = (action, floor) }
    }

    private static let maximumTries = 8, patienceUs: UInt64 = 3_000_000
    /// A node responds with 404 until the task has reached it.
    private static let transientStatuses = [404, 503, 507]
    private static let attempt = #"{"name":"attempt","kind":"attempt","status":"completed","timeout_ms":600000}"#
    /// The function never waits for this call, so the cluster has to cancel it.
    private static let endlessCall =
        #"{"name":"never","kind":"call","status":"open","steps":[{"id":"call","wait":{"topic":"never"}}]}"#

    let run: FunctionRun, token: Int
    private unowned let workload: JournalWorkload
    private var node: Int
    private var line = Line()
    private var pending: Pending?
    /// The bodies of the acknowledged requests that had entries.
    private var appended: [String] = []

    /// `cached` is the line of a suspended function whose head is still current.
    init(_ run: FunctionRun, token: Int, cached: Line?, at node: Int, in workload: JournalWorkload) {
        (self.run, self.token, self.node, self.workload) = (run, token, node, workload)
        line = cached ?? Line()
        plan(cached == nil ? .read : .append([]))
    }

    var hasStopped: Bool { pending == nil }
    private var cluster: Cluster { workload.cluster }

    private func plan(_ action: Action) { pending = Pending(action, floor: run.acknowledged.count) }

    // MARK: Requests

    func step() {
        guard let sent = pending, sent.dueAt <= cluster.now else { return }
        guard sent.tries < Self.maximumTries else {
            if workload.isCalm { cluster.fail("without faults, a worker gets a response", "\(run.id): \(sent.action)") }
            return pending = nil
        }
        if sent.tries > 0 || !cluster.nodes[node].takesClients || workload.random.oneIn(8) {
            node = cluster.anyNode(&workload.random)?.index ?? node
        }
        (sent.tries, sent.dueAt) = (sent.tries + 1, cluster.now + Self.patienceUs)
        let (request, body) = request(for: sent.action)
        cluster.send(request, body, to: cluster.nodes[node]) { [weak self] (response) throws(Violation) in
            if let self, pending === sent { try receive(response, to: sent, body: body) }
        }
        if workload.random.oneIn(10) { deliverOldRequest() }
    }

    private func request(for action: Action) -> (Request, String) {
        let head = line.head.map { "\"\($0)\"" } ?? "null"
        func post(_ verb: String, _ fields: String) -> (Request, String) {
            (.post("/api/tasks/\(run.task)/\(verb)"), #"{"agent_id":"\#(run.agent)","token":\#(token),\#(fields)}"#)
        }
        switch action {
        case .read: return (.get("/api/tasks/\(run.task)/journal", query: ["after": line.head]), "")
        case .append([]): return post("journal", #""after":\#(head),"collect":true,"wait_ms":300"#)
        case .append(let entries):
            return post("journal", #""after":\#(head),"entries":[\#(entries.joined(separator: ","))]"#)
        case .suspend: return post("suspend", #""journal":\#(head)"#)
        case .report(let verb, let fields): return post(verb, #""journal":\#(head),\#(fields)"#)
        case .vanish: return post("fail", #""lost":true"#)
        case .appendWithoutClaim: return request(for: .append([Self.attempt]))
        }
    }

    /// Sends a request again after later commits, as a slow network might.
    private func deliverOldRequest() {
        guard let body = workload.random.pick(appended.dropLast()) else { return }
        workload.post("/api/tasks/\(run.task)/journal", body) { [workload, run] (response) throws(Violation) in
            guard workload.isCalm, response.isSuccess else { return }
            throw Violation("an append that does not name the head is refused", "\(run.id): \(body)")
        }
    }

    // MARK: Responses

    private func receive(_ response: Response, to sent: Pending, body: String) throws(Violation) {
        let json = response.json
        sent.dueAt = 0
        if !response.isSuccess { try checkRefusal(response, of: sent.action) }
        guard !Self.transientStatuses.contains(response.status) else { return }
        if workload.isCalm, let first = sent.dropped, first["entries"] != json["entries"] {
            throw Violation("a repeated append gets the same response", "\(run.id): \(first), and then \(json)")
        }
        pending = nil
        guard response.isSuccess else {
            line = Line()
            if json["code"]?.text == "journal_changed" { plan(.read) }
            return
        }
        switch sent.action {
        case .read:
            try extendLine(by: json, after: [])
            guard json["has_more"] != .bool(true) else { return plan(.read) }
            let hasCalled = DurableFunction.fold(line.entries)["never"] != nil
            plan(.append(hasCalled ? [Self.attempt] : [Self.attempt, Self.endlessCall]))
        case .append(let entries):
            guard let head = json["head"]?.text, head != line.head else {
                guard entries.isEmpty else { throw Violation("an append advances the head", "\(run.id): \(json)") }
                return plan(workload.random.oneIn(2) ? .suspend : .append([]))
            }
            guard !workload.random.oneIn(8) else { return (sent.dropped, pending) = (json, sent) }
            try extendLine(by: json, after: entries.compactMap { try? JSONReader.parse(Array($0.utf8)) })
            try workload.noteCommit(head, of: run, line.position, floor: sent.floor)
            if !entries.isEmpty { appended.append(body) }
            plan(workload.random.oneIn(16) ? .vanish : nextAction())
        case .suspend: run.suspension = line
        case .report: break
        case .vanish: plan(.appendWithoutClaim)
        case .appendWithoutClaim:
            if workload.isCalm { throw Violation("only the holder of a claim can append", "\(run.id): \(json)") }
        }
    }

    /// A later request or claim makes up for a wrong refusal, so the function's result would not reveal it.
    private func checkRefusal(_ response: Response, of action: Action) throws(Violation) {
        var detail: String { "\(run.id): \(action) got \(response.status) \(response.json)" }
        guard response.status == 409 || Self.transientStatuses.contains(response.status) else {
            throw Violation("a worker's request fails only with a conflict or a transient error", detail)
        }
        if case .appendWithoutClaim = action, response.json["code"]?.text == "claim_lost" { return }
        if workload.isCalm { throw Violation("without faults, the holder of a claim is not refused", detail) }
    }

    private func extendLine(by page: JSON, after own: [JSON]) throws(Violation) {
        let added = page["entries"]?.array ?? []
        line.entries = added.first?["kind"]?.text == "restart" ? added : line.entries + own + added
        line.head = page["head"]?.text
        line.position = try run.function.replay(line.entries)
        run.children.formUnion(added.compactMap { $0["execution_id"]?.text })
        do throws(Violation) { try workload.checkOutcomes(line.position.outcomes, of: run) } catch {
            throw Violation(error.invariant, "\(error.detail), after \(page)")
        }
    }

    // MARK: The function

    private func nextAction() -> Action {
        let position = line.position
        func record(_ kind: String, _ status: String, _ fields: String...) -> Action {
            let common =
                #""name":"\#(position.name)","arguments":"\#(position.arguments)","kind":"\#(kind)","status":"\#(status)""#
            return .append(["{\(([common] + fields).joined(separator: ","))}"])
        }
        func error(_ code: String) -> String { #""error":{"code":"\#(code)","message":"no"}"# }
        func value() -> String { #""value":"step-\#(workload.nextNumber())""# }
        switch position.next {
        case .begin(.failingStep) where !run.isRepaired: return record("step", "failed", error("failed"))
        case .begin(.buggyStep) where !run.isRepaired, .cleanUp where run.hasBuggyCleanup && !run.isRepaired:
            return .report("fail", #""pause":true,\#(error("bug"))"#)
        case .begin(.step), .begin(.failingStep), .begin(.buggyStep): return record("step", "completed", value())
        case .begin(.call):
            let step =
                #"{"id":"call","agent_id":"\#(FunctionRun.callee)","input":"{{input}}",\#(workload.stepSettings)}"#
            return record("call", "open", #""input":["\#(run.id)","\#(position.arguments)"],"steps":[\#(step)]"#)
        case .begin(.sleep): return record("sleep", "open", #""timeout_ms":2000"#)
        case .begin(.receive): return record("receive", "open")
        case .begin(.endlessWait): return record("receive", "open", #""topic":"never""#)
        case .begin(.restart):
            return .append([#"{"name":"restart","kind":"restart","status":"completed","input":"\#(position.text)"}"#])
        // A sleep that began at a node whose clock is days ahead would outlast the run.
        case .wait(.sleep) where cluster.statistics[.farClocks] > 0: return record("sleep", "completed")
        case .wait: return .append([])
        case .cleanUp: return record("step", "completed", value(), #""cleanup":true,"shielded":true"#)
        case .confirmCancellation: return .report("fail", error("cancelled"))
        case .fail: return .report("fail", #""retry":false,"operations":["\#(position.name)"],\#(error("failed"))"#)
        case .complete: return .report("complete", #""result":"\#(position.text)""#)
        }
    }
}
