import Agents
import Chats
import Context
import Engine
import Gossip
import Graph
import JSON
import Mailboxes
import NodeCore
import ServiceKit
import Soorma
import SoormaMemory
import SoormaRegistry
import SoormaTracker
import Work

/// Checks that the state of every service is a function of the log. After a service has discarded its derived state and
/// rebuilt it, it must return the same responses as before.
extension Cluster {
    /// A read request, with a name for violation messages.
    typealias View = (name: String, request: Request)

    /// The reads that must be unchanged after a rebuild in every run.
    private static let remembered: [View] = collaborationViews + plain + perAgent

    private static let plain: [View] = [
        (
            "agents that can dig",
            .get("/api/agents?limit=100", query: ["resource": AgentAction.skill])
        ),
        (
            "active agents",
            .get("/api/agents?status=active&limit=100")
        ),
        ("chats", .get("/api/chats?limit=100")),
        ("open tasks", .get("/api/tasks?status=open&limit=100000")),
        ("namespaces", .get("/api/context?limit=100")),
        ("graph", .get("/api/graph/nodes?limit=10000")),
        ("Soorma's agents", .get("/v1/agents?include_expired=true")),
        ("Soorma's event types", .get("/v1/events")), ("Soorma's schemas", .get("/v1/schemas")),
        ("Soorma's plans", .get("/v1/memory/plans?limit=100")),
        ("Soorma's sessions", .get("/v1/memory/sessions?limit=100")),
    ]

    /// Reads that count messages. With short retention, a rebuild legitimately finds fewer messages.
    private static let counting: [View] = [
        (
            "registered agents",
            .get("/compat/registry/agents?limit=100")
        ),
        ("the least busy agent", .get("/api/least-busy-agent")),
        ("message counts", .get("/api/bus/stats")),
    ]

    /// The reads of each agent's chats, messages and tasks.
    private static var perAgent: [View] {
        Collaboration.agents.flatMap { agent -> [View] in
            let name = AgentAction.name(agent)
            return [
                ("chats of \(name)", .get("/api/chats?limit=100", query: ["agent_id": name])),
                ("unread messages of \(name)", .get("/api/agents/\(name)/unread")),
                ("tasks of \(name)", .get("/api/tasks?limit=100000", query: ["agent_id": name])),
                ("count of messages to \(name)", .get("/api/bus/count", query: ["agent_id": name])),
            ]
        }
    }

    /// One request for every route of every service that reads replicated state, so that a new route is covered, too.
    private static let everyRoute: [View] = Router.standard.endpoints.compactMap { endpoint in
        let operation = endpoint.operation
        guard case .service = endpoint.target, operation.method == .get, operation.traits.kind == .read else {
            return nil
        }
        // A queue group reports `has_more` until it has scanned the logs again, and this check does not advance time.
        guard !operation.path.hasPrefix("/api/groups") else { return nil }
        let known = [
            ("/api/chats", Collaboration.chats[0]), ("/api/tasks", "task-1"), ("/api/context", AgentAction.namespace),
        ]
        let name = known.first { operation.path.hasPrefix($0.0) }?.1 ?? AgentAction.name(0)
        let path = operation.path.split(separator: "/").map { $0.first == "{" ? name : String($0) }.joined(
            separator: "/")
        let required = operation.parameters.filter { $0.place == .query && $0.isRequired }
        let request = Request.get(required.reduce("/\(encoded: path)" as URLText) { $0.adding($1.name, name) })
        return (request.description, request)
    }

    /// Rebuilds the services of every active node, and compares their responses before and after.
    func checkRebuild() throws(Violation) {
        let views = Cluster.remembered + (options.keptEntries == 0 ? Cluster.counting + Cluster.everyRoute : [])
        for node in running where !node.isPaused && node.state == .up {
            // Repeat the comparison if the node's own writes made retention drop entries during it, because that
            // changes the responses too.
            for attempt in 1... {
                runPendingWork(node)
                let floor = node.core?.engine.kernel.cluster.log.start
                guard let difference = try differenceAfterRebuilding(node, views) else { break }
                guard node.core?.engine.kernel.cluster.log.start == floor || attempt == 3 else { continue }
                throw Violation("a rebuilt service returns the same responses", difference)
            }
        }
    }

    /// Runs one loop iteration and its disk reads. Moved work with late writes is indexed from its blob.
    private func runPendingWork(_ node: Node) {
        feed(node, .tick)
        finishBlobReads(node)
    }

    private func differenceAfterRebuilding(_ node: Node, _ views: [View]) throws(Violation) -> String? {
        let before = views.map { response(of: node, $0.request) }
        let end = node.core?.engine.kernel.cluster.log.end
        // A cursor names the end of the log, so it moves if the rebuild finds work to do. For example, a queue group
        // that scans the log again settles a duplicate at once, instead of at its next delivery attempt. So does the
        // number of entries that the node has read.
        func isSame(_ a: [UInt8], _ b: [UInt8]) -> Bool {
            a == b || node.core?.engine.kernel.cluster.log.end != end && Self.withoutLogEnd(a) == Self.withoutLogEnd(b)
        }
        rebuild(node)
        finishBlobReads(node)
        for (view, before) in zip(views, before) {
            var after = response(of: node, view.request)
            // A rebuild may need several loop iterations.
            for _ in 0..<100 {
                if isSame(before, after) { break }
                runPendingWork(node)
                after = response(of: node, view.request)
            }
            if let violation { throw violation }
            if !isSame(before, after) {
                return "\(view.name) at node \(node.index): \(FinalStateInvariants.firstDifference(before, after))"
            }
        }
        return nil
    }

    /// Removes the values that name the end of the log: each `cursor`, and `read` in the node's view of the cluster.
    private static func withoutLogEnd(_ response: [UInt8]) -> [UInt8] {
        [#""cursor":""#, #""state":"alive","read":"#].reduce(response) { response, field in
            response.ranges(of: field.utf8).reversed().reduce(response) { rest, name in
                Array(rest[..<name.upperBound]) + rest[name.upperBound...].drop { $0 != UInt8(ascii: "\"") }
            }
        }
    }

    private func response(of node: Node, _ request: Request) -> [UInt8] {
        guard node.isRunning else { return [] }
        let (status, body) = node.look(request, at: now)
        return Array("\(status) ".utf8) + body
    }
}
