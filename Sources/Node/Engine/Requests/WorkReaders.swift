import CRDT
import JSON

/// The callers who may read a task or an execution, or an event about it, with `use task` in place of `read task`
/// (docs/reference/ownership.md).
///
/// Nodes store it in the field `readers` of such an event. So the event keeps its readers after its work has left the
/// memory, and a delivery looks up no document of that work.
package struct WorkReaders: Equatable, JSONRecord {
    /// The agents that may claim a task which is reserved for nobody.
    package struct Candidates: Equatable, JSONRecord {
        private var skills: [Name] = []
        /// The patterns of the agents to which its poster may give work.
        private var granted = [">"], denied: [String] = []

        package static let fields: [JSONField<Self>] = [
            .field("skills", \.skills, .list(of: .anyName)).omitting(json: "[]"),
            .field("granted", \.granted, .list(of: .text)).omitting(json: #"[">"]"#),
            .field("denied", \.denied, .list(of: .text)).omitting(json: "[]"),
        ]

        package init() {}

        package init(skills: [Name], granted: [String] = [">"], denied: [String] = []) {
            (self.skills, self.granted, self.denied) = (skills, granted, denied)
        }

        func includes(_ agent: Name, hasSkill: (Name) -> Bool) -> Bool {
            func matches(_ text: String) -> Bool {
                AddressPattern(Array(text.utf8))?.matches(agent.canonical.span.bytes) ?? false
            }
            return granted.contains(where: matches) && !denied.contains(where: matches) && skills.allSatisfy(hasSkill)
        }
    }

    static let field: StaticString = "readers"
    /// The topics whose events have readers.
    static let topics = ["hypha.tasks", "hypha.tasks.>", "hypha.executions.>", "hypha.logs.>", "hypha.model_calls"]
        .compactMap { AddressPattern(Array($0.utf8)) }

    /// Sorted, and without operators, who need no entry.
    package private(set) var agents: [Name] = []
    package var candidates: Candidates?

    package static let fields: [JSONField<Self>] = [
        .field("agents", \.agents, .list(of: .anyName)).omitting(json: "[]"),
        .ifSet("candidates", \.candidates, .record),
    ]

    package init() {}

    package init(_ names: [Name]) {
        agents = Set(names).filter { !$0.isEmpty && $0 != Owner.operator.name }.sorted()
    }

    var isEmpty: Bool { agents.isEmpty && candidates == nil }
}

extension Caller {
    /// Whether it is this subject or agent, or may act as it.
    package func stands(for name: Name) -> Bool { name.text == rights.subject || may(.act, .agent, name) }

    /// Whether it may read work. `name` is the id of a posted task, or a workflow.
    package func mayRead(work name: Name, ofAgents agents: @autoclosure () -> [Name]) -> Bool {
        if may(.read, .task, name) { return true }
        return may(.use, .task, name) && (may(.manage, .task, name) || agents().contains(where: stands))
    }
}

extension Transaction {
    /// Whether the caller's agent is one of the candidates for a task.
    package func isCandidate(_ candidates: WorkReaders.Candidates) -> Bool {
        let agent = caller.agent ?? Name(caller.rights.subject)
        return candidates.includes(agent) { engine.hasSkill($0, agent) }
    }
}

extension Engine {
    /// Whether grants that lack `read task` cover an event about work.
    func takesPart(in event: EventView, _ json: RawSpan, _ report: Report, with grants: Grants) -> Bool {
        func allows(_ verb: Grant.Verb) -> Bool { report.allows(verb, event, json, with: grants) }
        guard report.kind == .task, allows(.use) else { return false }
        if allows(.manage) { return true }
        guard let fields = try? BusFields(json, isStored: true),
            let found = fields.extras.first(where: { JSONText.matches($0.key, WorkReaders.field, json) }),
            let parsed = meter.parse(json.extracting(found.value.range)),
            let readers = try? WorkReaders(json: parsed, .ignoringUnknownFields)
        else { return false }
        if grants.allowsActing(asAnyOf: readers.agents.map(\.canonical)) { return true }
        guard let candidates = readers.candidates, allows(.work) else { return false }
        return grants.namedAgents.contains { agent in candidates.includes(agent) { hasSkill($0, agent) } }
    }
}
