import Agents
import Chats
import Context
import Engine
import Gossip
import Graph
import JSON
import Mailboxes
import Kit
import NodeCore
import Soorma
import SoormaMemory
import SoormaRegistry
import SoormaTracker
import Tasks

/// Services follow the log and remember what they need. Once they forget all of that and read everything again, they
/// must answer as before.
extension Cluster {
    /// A question and its name, for people.
    typealias View = (name: String, request: Request)

    /// Everything that a service shows of what it has made from the log.
    private static let remembered: [View] = societyViews + plain + perAgent

    private static let plain: [View] = [
        (
            "agents that can dig",
            .get("/api/agents?limit=100", query: ["resource": SocialAct.skill])
        ),
        (
            "active agents",
            .get("/api/agents?status=active&limit=100")
        ),
        ("chats", .get("/api/chats?limit=100")),
        ("open tasks", .get("/api/tasks?status=open&limit=100")),
        ("namespaces", .get("/api/context?limit=100")),
        ("graph", .get("/api/graph/nodes?limit=10000")),
        ("Soorma's agents", .get("/v1/agents?include_expired=true")),
        ("Soorma's event types", .get("/v1/events")), ("Soorma's schemas", .get("/v1/schemas")),
        ("Soorma's plans", .get("/v1/memory/plans?limit=100")),
        ("Soorma's sessions", .get("/v1/memory/sessions?limit=100")),
    ]

    /// What counts messages, of which a short log says less to whoever reads it again.
    private static let counting: [View] = [
        (
            "registered agents",
            .get("/compat/registry/agents?limit=100")
        ),
        ("the least busy agent", .get("/api/least-busy-agent")),
        ("message counts", .get("/api/bus/stats")),
    ]

    /// The same for each agent.
    private static var perAgent: [View] {
        Society.agents.flatMap { agent -> [View] in
            let name = SocialAct.name(agent)
            return [
                ("chats of \(name)", .get("/api/chats?limit=100", query: ["agent_id": name])),
                ("unread messages of \(name)", .get("/api/agents/\(name)/unread")),
                ("tasks of \(name)", .get("/api/tasks?limit=100", query: ["agent_id": name])),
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
        // A queue group reports `has_more` until it has scanned the logs again, which takes time. This check lets none pass.
        guard !operation.path.hasPrefix("/api/groups") else { return nil }
        let known = [("/api/chats", Society.chats[0]), ("/api/tasks", "task-1"), ("/api/context", SocialAct.namespace)]
        let name = known.first { operation.path.hasPrefix($0.0) }?.1 ?? SocialAct.name(0)
        let path = operation.path.split(separator: "/").map { $0.first == "{" ? name : String($0) }.joined(
            separator: "/")
        let required = operation.parameters.filter { $0.place == .query && $0.isRequired }
        let request = Request.get(required.reduce("/\(encoded: path)" as URLText) { $0.adding($1.name, name) })
        return (request.description, request)
    }

    /// Lets the services of all nodes read everything again, and compares what they answer before and after.
    func rebuildsAlike() throws(Violation) {
        let views = Cluster.remembered + (options.keptEntries == 0 ? Cluster.counting + Cluster.everyRoute : [])
        for node in running where !node.isPaused && node.state == .up {
            // A write of the node itself may make retention drop entries. Then the comparison begins again.
            for attempt in 1... {
                // Run overdue work first.
                feed(node, .tick)
                let floor = node.core?.engine.cluster.log.start
                guard let difference = try differenceAfterRebuilding(node, views) else { break }
                guard node.core?.engine.cluster.log.start == floor || attempt == 3 else { continue }
                throw Violation("a service that reads everything again answers as before", difference)
            }
        }
    }

    private func differenceAfterRebuilding(_ node: Node, _ views: [View]) throws(Violation) -> String? {
        let before = views.map { answer(of: node, $0.request) }
        rebuild(node)
        for (view, before) in zip(views, before) {
            var after = answer(of: node, view.request)
            // Long work is done little by little.
            for _ in 0..<100 where after != before {
                feed(node, .tick)
                after = answer(of: node, view.request)
            }
            if let violation { throw violation }
            if after != before {
                return "\(view.name) at node \(node.index): \(Finally.firstDifference(before, after))"
            }
        }
        return nil
    }

    private func answer(of node: Node, _ request: Request) -> [UInt8] {
        guard node.isRunning else { return [] }
        let (status, body) = node.core!.look(request, now: node.clock(at: now))
        return Array("\(status) ".utf8) + body
    }
}
