import Agents
import Chats
import Context
import Engine
import Gossip
import Graph
import Mailboxes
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
    typealias View = (name: String, request: AnyRequest)

    /// Everything that a service shows of what it has made from the log.
    private static let remembered: [View] = societyViews + plain + perAgent

    private static let plain: [View] = [
        (
            "agents that can dig",
            .agents(.manifests(status: nil, resource: SocialAct.skill, capability: nil, after: nil, limit: 100))
        ),
        (
            "active agents",
            .agents(.manifests(status: "active", resource: nil, capability: nil, after: nil, limit: 100))
        ),
        ("chats", .chats(.chats(agent: nil, before: nil, limit: 100))),
        ("open tasks", .tasks(.tasks(status: "open", skill: nil, agent: nil, before: nil, limit: 100))),
        ("namespaces", .context(.namespaces(after: nil, limit: 100))),
        ("graph", .graph(.nodes(limit: 10_000))),
        (
            "Soorma's agents",
            .soormaRegistry(
                .agents(id: nil, name: nil, consumedEvent: nil, producedEvent: nil, includeExpired: true))
        ),
        ("Soorma's event types", .soormaRegistry(.events(name: nil, topic: nil))),
        ("Soorma's schemas", .soormaRegistry(.schemas(owner: nil))),
        ("Soorma's plans", .soormaMemory(.memory(.plans(status: nil, session: nil, limit: 100), Tenancy()))),
        ("Soorma's sessions", .soormaMemory(.memory(.sessions(limit: 100), Tenancy()))),
    ]

    /// What counts messages, of which a short log says less to whoever reads it again.
    private static let counting: [View] = [
        (
            "registered agents",
            .agents(.registered(type: nil, status: nil, capability: nil, after: nil, limit: 100))
        ),
        ("the least busy agent", .agents(.leastBusy(capability: nil, key: nil))),
        ("message counts", .mailboxes(.stats)),
    ]

    /// The same for each agent.
    private static var perAgent: [View] {
        Society.agents.flatMap { agent -> [View] in
            let name = SocialAct.name(agent)
            return [
                ("chats of \(name)", .chats(.chats(agent: name, before: nil, limit: 100))),
                ("unread messages of \(name)", .chats(.unread(agent: name))),
                ("tasks of \(name)", .tasks(.tasks(status: nil, skill: nil, agent: name, before: nil, limit: 100))),
                ("count of messages to \(name)", .mailboxes(.count(agent: name, type: nil))),
            ]
        }
    }

    /// Lets the services of all nodes read everything again, and compares what they answer before and after.
    func rebuildsAlike() throws(Violation) {
        let views = Cluster.remembered + (options.keptEntries == 0 ? Cluster.counting : [])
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

    private func answer(of node: Node, _ request: AnyRequest) -> [UInt8] {
        guard node.isRunning else { return [] }
        let (status, body) = node.core!.look(request, now: node.clock(at: now))
        return Array("\(status) ".utf8) + body
    }
}
