import CRDT
import JSON

/// Topics whose events show things of one kind, such as tasks or namespaces of context.
///
/// A reader needs the grant for the thing besides the grant for the topic, so a `not` grant also hides the events about the
/// thing. Only nodes publish on these topics, unless the report `isOpen`.
package struct Report: Equatable, Sendable {
    /// Where an event names the thing that it is about.
    package enum Subject: Equatable, Sendable {
        /// Nowhere. A reader needs the grant for all things of the kind.
        case all
        /// All events are about this one.
        case fixed(String)
        /// In the rest of the topic, after the prefix; or in the next segment, unless the event has a field `subject`.
        case restOfTopic, nextSegment
        case correlationID
        /// In the event's field `subject`. An event without it counts as one about all things.
        case field
    }

    package let kind: Grant.Kind
    let topics: AddressPattern
    /// The first byte of these topics, which tells most others from them.
    let initial: UInt8?
    let subject: Subject
    /// Clients may publish here too, if they may write all things of the kind.
    let isOpen: Bool
    private let prefixBytes: Int

    /// `topic` is a pattern, or for a subject in the topic the prefix up to and including a dot.
    package init(_ topic: String, on kind: Grant.Kind, _ subject: Subject = .all, isOpen: Bool = false) {
        let isPrefix = subject == .restOfTopic || subject == .nextSegment
        guard let topics = AddressPattern(Array((topic + (isPrefix ? ">" : "")).utf8)) else {
            preconditionFailure("\(topic) is no topic")
        }
        (self.kind, self.topics, self.subject, self.isOpen) = (kind, topics, subject, isOpen)
        (initial, prefixBytes) = (topic.utf8.first, topic.utf8.count)
    }

    /// The name of the thing that all events on a topic are about, as canonical text; nil if the topic does not say.
    func name(on topic: RawSpan) -> [UInt8]? {
        switch subject {
        case .all, .correlationID, .field: nil
        case .fixed(let name): Array(name.utf8)
        case .restOfTopic: topic.extracting(prefixBytes..<topic.byteCount).array
        case .nextSegment: topic.extracting(prefixBytes..<AddressPattern.segmentEnd(topic, from: prefixBytes)).array
        }
    }

    /// Whether grants cover the thing that an event is about.
    func isReadable(_ event: EventView, _ json: RawSpan, with grants: Grants) -> Bool {
        var name = name(on: json.extracting(event.address))
        if name == nil || subject == .nextSegment, grants.allows(.read, kind, all: .everything) { return true }
        if subject == .correlationID, !event.correlation.isEmpty { name = json.extracting(event.correlation).array }
        if subject == .field || subject == .nextSegment, let fields = try? BusFields(json, isStored: true) {
            let value = fields.extras.first { JSONText.matches($0.key, "subject", json) }?.value
            if let value, value.kind == .string { name = JSONText.canonical(JSONText.text(value, json)) }
        }
        return name.map { grants.allows(.read, kind, $0.span.bytes) } ?? false
    }

    /// The things that the events on the topics of a pattern can be about.
    func names(on pattern: AddressPattern) -> AddressPattern {
        let rest = Array(pattern.segments.dropFirst(topics.segments.count - 1))
        return switch subject {
        case .all, .correlationID, .field: .everything
        case .fixed(let name): AddressPattern(Array(name.utf8)) ?? .everything
        case .restOfTopic: rest.isEmpty ? .everything : AddressPattern(rest)
        case .nextSegment: rest.first.map { AddressPattern([$0]) } ?? .everything
        }
    }
}

extension Engine {
    /// The grant that a caller lacks, besides `read topic`, to see any event on a topic; nil if there is none.
    func missingGrant(toRead topic: String, _ caller: Caller) -> String? {
        let text = JSONText.canonical(topic)
        guard let grants = caller.grants, let report = declarations.report(on: text.span.bytes) else { return nil }
        guard let name = report.name(on: text.span.bytes) else {
            let isAllowed =
                report.subject == .all
                ? grants.allows(.read, report.kind, all: .everything) : grants.allowsSome(.read, report.kind)
            return isAllowed ? nil : "read \(report.kind) >"
        }
        guard !grants.allows(.read, report.kind, name.span.bytes) else { return nil }
        return "read \(report.kind) \(String(decoding: name, as: UTF8.self).shown)"
    }
}
