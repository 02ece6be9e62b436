import Engine
import JSON

/// The agents to which the poster of a task may give work, as the patterns of its `write agent` grants at that time.
///
/// A task that names no agent could otherwise reach one that its poster may use only through a workflow's approval.
struct AllowedAgents: Equatable, JSONRecord {
    private var granted: [String] = [], denied: [String] = []

    static let fields: [JSONField<Self>] = [
        .field("granted", \.granted, .list(of: .text)), .field("denied", \.denied, .list(of: .text)),
    ]

    init() {}

    /// Nil if the poster may give work to all agents.
    init?(_ poster: Caller) {
        guard let grants = poster.grants, !grants.allows(.write, .agent, all: .everything) else { return nil }
        for grant in grants.all where grant.verb == .write && grant.kind == .agent {
            let text = String(decoding: grant.pattern.text, as: UTF8.self)
            if grant.isDenial { denied.append(text) } else { granted.append(text) }
        }
    }

    var grants: Grants {
        func parse(_ texts: [String], isDenial: Bool) -> [Grant] {
            texts.compactMap { AddressPattern(Array($0.utf8)) }.map { Grant(.write, .agent, $0, isDenial: isDenial) }
        }
        return Grants(parse(granted, isDenial: false) + parse(denied, isDenial: true))
    }

    func candidates(with skills: [Name]) -> EventReaders.Candidates {
        .init(skills: skills, granted: granted, denied: denied)
    }

    func check(_ agent: Name, for task: Name) throws(NodeError) {
        guard !grants.allows(.write, .agent, agent.canonical.span.bytes) else { return }
        throw .forbidden(
            "the poster of task \(task.shown) lacks the grant `write agent \(agent.shown)`; choose another task")
    }
}
