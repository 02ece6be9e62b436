import CRDT
import Gossip
import JSON

extension Kernel {
    /// The grant to read the audit log also covers all direct messages.
    private static let audit = Array("audit".utf8)

    private static let broadcastName = Array("broadcast".utf8)

    /// Calls `body` with the JSON of the event at a position. This is the only way for a service to read an event.
    ///
    /// Returns nil if the log no longer holds the event, or if the reader's grants hide it. The meter is charged for
    /// scanning the bytes; parse them with `meter.parse`.
    @discardableResult
    func readEvent<Result>(at position: Int, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        meter.charge(steps: 1)
        guard holds(position) else { return nil }
        return readEvent(at: position) { json in
            meter.charge(steps: 4, bytes: 2 * json.byteCount)
            if let grants = reader.grants {
                guard let view = EventView(json), mayRead(view, json, with: grants, as: reader.ownNames) else {
                    return nil
                }
            }
            return body(json)
        }
    }

    /// Whether the event at a position is held and a reader may see it.
    func isReadable(_ position: Int, for reader: Caller) -> Bool {
        reader.isOperator ? holds(position) : readEvent(at: position, for: reader) { _ in true } ?? false
    }

    /// Whether a reader may see an event.
    func mayRead(_ event: EventView, _ json: RawSpan, for reader: Caller) -> Bool {
        reader.grants.map { mayRead(event, json, with: $0, as: reader.ownNames) } ?? true
    }

    /// Whether the grants allow reading an event. Always false for chat messages, which the chat service checks.
    func mayRead(_ event: EventView, _ json: RawSpan, with grants: Grants, as names: @autoclosure () -> [Name] = [])
        -> Bool
    {
        let address = json.extracting(event.address)
        switch event.kind {
        case .semp: return grants.allows(.read, .scope, address)
        case .bus:
            guard grants.allows(.read, .topic, address) else { return false }
            if event.isDeadLetter(json), !mayRead(contentOfDeadLetter: json, with: grants) { return false }
            if event.isChatReview(json), !grants.allowsActing(asAnyOf: ChatReview.reviewers(of: json)) { return false }
            if let readers = event.readersOnMixedTopic(json), !isAmong(readers, grants, as: names()) { return false }
            guard let report = declarations.report(on: address) else { return true }
            if report.allows(.read, event, json, with: grants) { return true }
            guard report.kind == .cluster else { return takesPart(in: event, json, report, with: grants) }
            // The report of a lost write names its writer.
            let writers = EventReaders(of: json)?.agents ?? []
            return grants.allowsActing(asAnyOf: writers.map(\.canonical)) || writers.contains(where: names().contains)
        case .message:
            // A broadcast is delivered to every agent's mailbox, so any caller who can act as an agent may read it.
            if address.isEqual(to: Self.broadcastName) {
                if grants.allowsSome(.act, .agent) { return true }
                if grants.allows(.read, .agent, address) { return true }
            }
            return grants.allows(.act, .agent, address)
                || grants.allows(.act, .agent, json.extracting(event.agent))
                || grants.allows(.read, .cluster, Self.audit.span.bytes)
        case .chat: return false
        }
    }

    /// Refuses a filter that can match an address that the caller may not read. Some events need another check on
    /// delivery (`EnclosedEvent`, `ChatReview`, `EventReaders`).
    func checkMayRead(all filter: Filter) throws(NodeError) {
        let (kind, pattern) = (filter.kind == .semp ? Grant.Kind.scope : .topic, filter.address ?? .everything)
        try check(.read, kind, all: pattern)
        guard filter.kind == .bus else { return }
        for report in declarations.reports where pattern.overlaps(report.topics) {
            try check(.read, report.kind, all: report.names(on: pattern))
        }
    }

    /// Whether a reader may see the event in the `data` of a dead letter.
    func mayRead(enclosed event: EnclosedEvent, in data: RawSpan, for reader: Caller) -> Bool {
        guard let grants = reader.grants else { return true }
        return mayRead(enclosed: event, in: data, with: grants)
    }

    /// Whether the grants allow reading the event that a dead letter encloses.
    func mayRead(contentOfDeadLetter json: RawSpan, with grants: Grants) -> Bool {
        meter.charge(bytes: 6 * json.byteCount)
        guard let fields = try? BusFields(json, isStored: true) else { return false }
        guard let value = fields[.data] else { return true }
        let data = json.extracting(value.range)
        guard let event = EnclosedEvent(in: data) else { return true }
        return mayRead(enclosed: event, in: data, with: grants)
    }

    private func mayRead(enclosed event: EnclosedEvent, in data: RawSpan, with grants: Grants) -> Bool {
        let json = data.extracting(event.range)
        // Nodes never nest dead letters. Hiding nested ones limits the work of this check.
        if event.view.isDeadLetter(json) { return false }
        return mayRead(event.view, json, with: grants)
    }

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

    /// The grant that a caller lacks, besides `read topic`, to see any event on a topic; nil if there is none.
    func missingGrant(toRead topic: String, _ caller: Caller) -> String? {
        let text = JSONText.canonical(topic)
        guard let grants = caller.grants, let report = declarations.report(on: text.span.bytes) else { return nil }
        let verb: Grant.Verb = report.kind == .task ? .use : .read
        guard let name = report.name(on: text.span.bytes) else {
            let isAllowed =
                report.subject == .all
                ? grants.allows(verb, report.kind, all: .everything) : grants.allowsSome(verb, report.kind)
            return isAllowed ? nil : "read \(report.kind) >"
        }
        guard !grants.allows(verb, report.kind, name.span.bytes) else { return nil }
        return "read \(report.kind) \(String(decoding: name, as: UTF8.self).shown)"
    }
}
