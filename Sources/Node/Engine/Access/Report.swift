import JSON

/// Topics whose events report on resources of one kind, such as tasks or context namespaces.
///
/// A reader needs grants for both the topic and the resource, so a `not` grant also hides the events about a resource.
/// Only nodes publish on these topics, unless the report `isOpen`.
package struct Report: Equatable, Sendable {
    /// Where an event names its resource.
    package enum Subject: Equatable, Sendable {
        /// The event names no resource, so a reader needs the grant for all resources of the kind.
        case all
        /// All events are about this resource.
        case fixed(String)
        /// The topic names the resource: either everything after the prefix, or only the next segment. For
        /// `nextSegment`, a `subject` field in the event takes precedence.
        case restOfTopic, nextSegment
        case correlationID
        /// In the event's field `subject`. An event without it is treated as being about all resources.
        case field
    }

    package let kind: Grant.Kind
    let topics: AddressPattern
    /// The first byte of these topics, for rejecting most other topics quickly.
    let initial: UInt8?
    let subject: Subject
    /// Whether clients may also publish here, provided that they may write and manage all resources of the kind.
    let isOpen: Bool
    private let prefixBytes: Int

    /// `topic` is a pattern. If the topic names the resource, pass the prefix instead, including its final dot.
    package init(_ topic: String, on kind: Grant.Kind, _ subject: Subject = .all, isOpen: Bool = false) {
        let isPrefix = subject == .restOfTopic || subject == .nextSegment
        guard let topics = AddressPattern(Array((topic + (isPrefix ? ">" : "")).utf8)) else {
            preconditionFailure("\(topic) is not a topic")
        }
        (self.kind, self.topics, self.subject, self.isOpen) = (kind, topics, subject, isOpen)
        (initial, prefixBytes) = (topic.utf8.first, topic.utf8.count)
    }

    /// The resource that all events on a topic are about, as canonical JSON text; nil if the topic does not determine
    /// it.
    func name(on topic: RawSpan) -> [UInt8]? {
        switch subject {
        case .all, .correlationID, .field: nil
        case .fixed(let name): Array(name.utf8)
        case .restOfTopic: topic.extracting(prefixBytes..<topic.byteCount).array
        case .nextSegment: topic.extracting(prefixBytes..<AddressPattern.segmentEnd(topic, from: prefixBytes)).array
        }
    }

    /// Whether the grants cover the event's resource.
    func allows(_ verb: Grant.Verb, _ event: EventView, _ json: RawSpan, with grants: Grants) -> Bool {
        guard grants.allowsSome(verb, kind) else { return false }
        var name = name(on: json.extracting(event.address))
        if name == nil || subject == .nextSegment, grants.allows(verb, kind, all: .everything) { return true }
        if subject == .correlationID, !event.correlation.isEmpty { name = json.extracting(event.correlation).array }
        if subject == .field || subject == .nextSegment, let fields = try? BusFields(json, isStored: true) {
            let value = fields.extras.first { JSONText.matches($0.key, "subject", json) }?.value
            if let value, value.kind == .string { name = JSONText.canonical(JSONText.text(value, json)) }
        }
        return name.map { grants.allows(verb, kind, $0.span.bytes) } ?? false
    }

    /// The resources that events on the topics of a pattern can refer to.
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
