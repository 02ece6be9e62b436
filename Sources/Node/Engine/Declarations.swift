import CRDT
import JSON

/// What services declare to the engine when a node starts.
package struct Declarations: Sendable {
    /// Which fields of documents are reported when both sides of a partition have written them. A kind that is not named is
    /// never reported: its fields merge without loss.
    package var reportedFields: [DocumentKind: FieldRule] = [:]
    /// Topics of the bus on which only nodes publish.
    package var reports = [Report("ClusterEvents", on: .cluster, "heals"), Report("Audit", on: .cluster, "audit")]
    /// Says more exactly what an overwritten field of such a document means.
    package var interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:]
    /// Look for more conflicts once members are back and everything they wrote was read.
    package var reviews: [@Sendable (inout Engine) -> Void] = []
    /// Kinds of documents whose service limits each caller itself. They do not count towards a caller's share.
    package var selfLimitedKinds: [DocumentKind] = []

    package init(
        reportedFields: [DocumentKind: FieldRule] = [:], reports: [Report] = [],
        interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:],
        reviews: [@Sendable (inout Engine) -> Void] = [], selfLimitedKinds: [DocumentKind] = []
    ) {
        self.selfLimitedKinds = selfLimitedKinds
        self.reportedFields = reportedFields
        self.reports += reports
        self.interpretations = interpretations
        self.reviews = reviews
    }

    /// Adds what another service declares.
    package mutating func add(_ other: Declarations) {
        reportedFields.merge(other.reportedFields) { $1 }
        for report in other.reports where !reports.contains(report) { reports.append(report) }
        interpretations.merge(other.interpretations) { $1 }
        reviews += other.reviews
        selfLimitedKinds += other.selfLimitedKinds
    }

    /// Whether clients may not publish on a topic, given as canonical text.
    func isReserved(_ topic: RawSpan) -> Bool { report(on: topic) != nil }

    /// What the events on a topic report, given as canonical text; nil if clients publish there.
    func report(on topic: RawSpan) -> Report? {
        guard !topic.isEmpty else { return nil }
        let initial = topic.unsafeLoad(as: UInt8.self)
        for at in reports.indices where reports[at].initial == initial && reports[at].topics.matches(topic) {
            return reports[at]
        }
        return nil
    }

    func isReported(_ kind: DocumentKind, _ field: String) -> Bool { reportedFields[kind]?.includes(field) ?? false }
}

/// Topics on which nodes tell what has happened to things of one kind. Who may not see the things may not see the events.
package struct Report: Equatable, Sendable {
    package let kind: Grant.Kind
    let topics: AddressPattern
    /// The first byte of these topics, which tells most others from them.
    let initial: UInt8?
    /// The thing; nil if the topic names it, or is about all things of the kind.
    let name: [UInt8]?
    /// Where the name of the thing begins in the topic, if it stands there.
    let nameStart: Int?
    /// The name is one segment, and more may follow.
    let isSegment: Bool

    /// `topic` is the whole topic or, with a dot at its end, what stands before the thing's name.
    package init(_ topic: String, on kind: Grant.Kind, _ name: String? = nil, isSegment: Bool = false) {
        let hasName = topic.utf8.last == UInt8(ascii: ".")
        (self.kind, nameStart, self.name) = (kind, hasName ? topic.utf8.count : nil, name.map { Array($0.utf8) })
        guard let topics = AddressPattern(Array((topic + (hasName ? ">" : "")).utf8)) else {
            preconditionFailure("\(topic) is no topic")
        }
        (self.topics, initial, self.isSegment) = (topics, topic.utf8.first, isSegment)
    }

    /// The things that the reports on the topics of a pattern can be about.
    func names(on pattern: AddressPattern) -> AddressPattern {
        if let name { return AddressPattern(name) ?? .everything }
        let rest = Array(pattern.segments.dropFirst(topics.segments.count - 1))
        guard nameStart != nil, let first = rest.first else { return .everything }
        return AddressPattern(isSegment ? [first] : rest)
    }
}

/// Some of the fields of a document; names that end with a slash stand for all fields that begin so.
package enum FieldRule: Sendable {
    case all
    case except([String])
    case only([String])

    func includes(_ field: String) -> Bool {
        func isNamed(_ names: [String]) -> Bool {
            names.contains { $0.utf8.last == UInt8(ascii: "/") ? field.hasPrefix($0) : $0.isSame(as: field) }
        }
        return switch self {
        case .all: true
        case .except(let names): !isNamed(names)
        case .only(let names): isNamed(names)
        }
    }
}
