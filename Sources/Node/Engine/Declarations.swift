import CRDT
import JSON

/// What services declare to the engine when a node starts.
package struct Declarations: Sendable {
    /// Which fields of documents are reported when both sides of a partition have written them. A kind that is not named is
    /// never reported: its fields merge without loss.
    package var reportedFields: [DocumentKind: FieldRule] = [:]
    /// Topics of the bus on which only nodes publish.
    package var reports = [
        Report("ClusterEvents", on: .cluster, .fixed("heals")), Report("Audit", on: .cluster, .fixed("audit")),
    ]
    /// Says more exactly what an overwritten field of such a document means.
    package var interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:]
    /// Finds the callers who have lost their access, and when. Their later writes are reported after a partition.
    package var revocations: (@Sendable (DocumentMap) throws -> [Name: HybridTimestamp])?
    /// Kinds of documents whose service limits each caller itself. They do not count towards a caller's share.
    package var selfLimitedKinds: [DocumentKind] = []

    package init(
        reportedFields: [DocumentKind: FieldRule] = [:], reports: [Report] = [],
        interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:],
        revocations: (@Sendable (DocumentMap) throws -> [Name: HybridTimestamp])? = nil,
        selfLimitedKinds: [DocumentKind] = []
    ) {
        self.selfLimitedKinds = selfLimitedKinds
        self.reportedFields = reportedFields
        self.reports += reports
        self.interpretations = interpretations
        self.revocations = revocations
    }

    /// Adds what another service declares.
    package mutating func add(_ other: Declarations) {
        reportedFields.merge(other.reportedFields) { $1 }
        for report in other.reports where !reports.contains(report) { reports.append(report) }
        interpretations.merge(other.interpretations) { $1 }
        revocations = other.revocations ?? revocations
        selfLimitedKinds += other.selfLimitedKinds
    }

    /// Whether clients may not publish on a topic, given as canonical text.
    func isReserved(_ topic: RawSpan) -> Bool { report(on: topic)?.isOpen == false }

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
