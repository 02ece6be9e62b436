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
    /// The topics on which it depends on the caller's own names which events it reads.
    static let mixedPatterns = (mixedTopics + [Array(SystemTopic.cluster.utf8)]).compactMap { AddressPattern($0) }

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
