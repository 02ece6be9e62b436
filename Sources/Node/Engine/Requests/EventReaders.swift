import CRDT
import JSON

/// The callers who may read an event about a task, an execution or a closed chat (docs/reference/ownership.md#events).
///
/// Nodes store it in the event's field `readers`. So the event keeps its readers after its work has left the memory, and
/// a delivery looks up no document of that work.
package struct EventReaders: Equatable, JSONRecord {
    /// The agents that may claim an unassigned task.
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
    /// The topics of work, on which all events have readers.
    static let topics = ["hypha.tasks", "hypha.tasks.>", "hypha.executions.>", "hypha.logs.>", "hypha.model_calls"]
        .compactMap { AddressPattern(Array($0.utf8)) }
    /// The topics on which only some events have readers, and the others are public.
    fileprivate static let mixedTopics = ["ChatEvents", "action-results", "action-requests"].map { Array($0.utf8) }
    static let mixedPatterns = mixedTopics.compactMap { AddressPattern($0) }

    /// Sorted, and without operators, who need no entry.
    package private(set) var agents: [Name] = []
    package var candidates: Candidates?
    /// The key of a chat whose present members are readers too.
    package var chat: Name?

    package static let fields: [JSONField<Self>] = [
        .field("agents", \.agents, .list(of: .anyName)).omitting(json: "[]"),
        .ifSet("candidates", \.candidates, .record), .ifSet("chat", \.chat, .anyName),
    ]

    package init() {}

    package init(_ names: [Name]) {
        agents = Set(names).filter { !$0.isEmpty && $0 != Owner.operator.name }.sorted()
    }

    /// Those of a stored bus event; nil if it names none.
    package init?(of event: RawSpan) {
        guard let fields = try? BusFields(event, isStored: true),
            let found = fields.extras.first(where: { JSONText.matches($0.key, Self.field, event) }),
            let parsed = try? JSONValue(event.extracting(found.value.range)),
            let readers = try? Self(json: parsed, .ignoringUnknownFields), !readers.isEmpty
        else { return nil }
        self = readers
    }

    var isEmpty: Bool { agents.isEmpty && candidates == nil && chat == nil }
}

extension EventView {
    /// Its readers, if it has any although other events on its topic are public.
    @inline(__always) package func readersOnMixedTopic(_ json: RawSpan) -> EventReaders? {
        guard kind == .bus, address.count == 10 || address.count == 14 || address.count == 15 else { return nil }
        for topic in EventReaders.mixedTopics where json.extracting(address).isEqual(to: topic) {
            return EventReaders(of: json)
        }
        return nil
    }
}

extension Caller {
    /// Its subject and its agent, for which it needs no `act` grant.
    var ownNames: [Name] { [Name(rights.subject)] + (agent.map { [$0] } ?? []) }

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
    package func isCandidate(_ candidates: EventReaders.Candidates) -> Bool {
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
        meter.charge(bytes: 2 * json.byteCount)
        guard let readers = EventReaders(of: json) else { return false }
        if grants.allowsActing(asAnyOf: readers.agents.map(\.canonical)) { return true }
        guard let candidates = readers.candidates, allows(.work) else { return false }
        return grants.namedAgents.contains { agent in candidates.includes(agent) { hasSkill($0, agent) } }
            && isLatestOfItsWork(event, json)
    }

    /// Whether no later event on its topic has its correlation id. Only then may its task still be open.
    private func isLatestOfItsWork(_ event: EventView, _ json: RawSpan) -> Bool {
        let (topic, work) = (json.extracting(event.address).array, json.extracting(event.correlation).array)
        // The output of a task has the same correlation id, and a task with much recent output is not open.
        for position in index.candidates(trace: work.span.bytes, most: 64) {
            let id = readEvent(at: position, for: .node) { other -> UUID? in
                guard let view = EventView(other), other.extracting(view.address).isEqual(to: topic),
                    other.extracting(view.correlation).isEqual(to: work)
                else { return nil }
                return view.id
            }
            if let id { return id == event.id }
        }
        return false
    }

    /// Whether grants cover the readers of an event on a mixed topic. `names` are `Caller.ownNames`.
    func isAmong(_ readers: EventReaders, _ grants: Grants, as names: [Name]) -> Bool {
        if grants.allows(.act, .agent, all: .everything) { return true }
        if grants.allowsActing(asAnyOf: readers.agents.map(\.canonical)) { return true }
        if readers.agents.contains(where: names.contains) { return true }
        guard let chat = readers.chat else { return grants.allows(.read, .task, all: .everything) }
        let agents = Set(grants.namedAgents + names)
        meter.charge(steps: 20 * agents.count)
        return agents.contains { declarations.isChatMember?($0, chat, documents) == true }
    }
}
