import CRDT
import JSON

/// The rules that services register with the engine when a node starts.
package struct Declarations: Sendable {
    /// The document fields that are reported as conflicts if both sides of a partition wrote them. Kinds that are not
    /// listed are never reported, because their fields merge without loss.
    package var reportedFields: [DocumentKind: FieldRule] = [:]
    /// The fields whose writers are told if their values lose to concurrent ones.
    package var clientFields: [DocumentKind: ClientFields] = [:]
    /// The kinds whose documents exist exactly while they have a field, and so end with their last item.
    package var containerKinds: [DocumentKind] = []
    /// The fields whose deleted and replaced values are left out of backups (`Redaction`). A node that catches up from
    /// a restored one never sees those values, so no decision of a service may depend on them.
    package var erasableFields: [DocumentKind: FieldRule] = [:]
    /// The bus topics on which nodes publish their own reports.
    package private(set) var reports: [Report] = []
    /// A bit for the first byte of each report's topics, modulo 64. It rules out most ordinary topics at once.
    private var reportInitials: UInt64 = 0
    /// For each document kind, a function that refines the description of a conflict.
    package var interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:]
    /// Returns the callers whose access was revoked, each with the time of revocation. When a partition heals, writes
    /// that they made after that time are reported as conflicts.
    package var revocations: (@Sendable (DocumentMap) throws -> [Name: HybridTimestamp])?
    /// Whether an agent is a member of the chat with a key (`EventReaders.chat`).
    package var isChatMember: (@Sendable (_ agent: Name, _ chat: Name, DocumentMap) -> Bool)?
    /// The limits on numbers of items.
    package var limits: [CountLimit] = []
    /// Document kinds that record running work. All their fields are charged to the owner of the work, whoever writes
    /// them. Their service keeps them within a part of the memory, so they do not count towards that owner's share.
    package var workKinds: [DocumentKind] = []
    /// The kinds whose fields move into blobs once they are finished. Nothing else removes one of their fields.
    package var movingKinds: [DocumentKind] = []
    /// For the kinds that clients cannot delete: their contents and how long they stay, for the error at a share.
    package var lifetimes: [DocumentKind: String] = [:]
    /// Document kinds that operators can write at the memory limit, because they manage the cluster with them.
    package var managementKinds: [DocumentKind] = [.roster, .retention, .quarantine]
    /// Whether a service evicts the log's blocks (`RetentionView.evictBlock`). Otherwise the log drops them by itself.
    package var evictsBlocks = false

    package init(
        containerKinds: [DocumentKind] = [], erasableFields: [DocumentKind: FieldRule] = [:],
        reportedFields: [DocumentKind: FieldRule] = [:], clientFields: [DocumentKind: ClientFields] = [:],
        reports: [Report] = [],
        interpretations: [DocumentKind: @Sendable (Conflict) -> Conflict] = [:],
        revocations: (@Sendable (DocumentMap) throws -> [Name: HybridTimestamp])? = nil,
        isChatMember: (@Sendable (Name, Name, DocumentMap) -> Bool)? = nil,
        limits: [CountLimit] = [], workKinds: [DocumentKind] = [], movingKinds: [DocumentKind] = [],
        managementKinds: [DocumentKind] = [],
        lifetimes: [DocumentKind: String] = [:], evictsBlocks: Bool = false
    ) {
        self.evictsBlocks = evictsBlocks
        (self.limits, self.workKinds, self.lifetimes) = (limits, workKinds, lifetimes)
        self.managementKinds += managementKinds
        (self.reportedFields, self.clientFields) = (reportedFields, clientFields)
        self.movingKinds = movingKinds
        self.interpretations = interpretations
        (self.revocations, self.isChatMember) = (revocations, isChatMember)
        (self.containerKinds, self.erasableFields) = (containerKinds, erasableFields)
        add(Report(SystemTopic.cluster, on: .cluster, .fixed("heals")))
        add(Report(SystemTopic.audit, on: .cluster, .fixed("audit")))
        for report in reports { add(report) }
    }

    private mutating func add(_ report: Report) {
        guard !reports.contains(report) else { return }
        reports.append(report)
        reportInitials |= 1 &<< UInt64(report.initial ?? 0)
    }

    /// Merges the declarations of another service.
    package mutating func add(_ other: Declarations) {
        containerKinds += other.containerKinds
        erasableFields.merge(other.erasableFields) { $1 }
        reportedFields.merge(other.reportedFields) { $1 }
        clientFields.merge(other.clientFields) { $1 }
        movingKinds += other.movingKinds
        for report in other.reports { add(report) }
        interpretations.merge(other.interpretations) { $1 }
        revocations = other.revocations ?? revocations
        isChatMember = other.isChatMember ?? isChatMember
        limits += other.limits
        workKinds += other.workKinds
        lifetimes.merge(other.lifetimes) { $1 }
        managementKinds += other.managementKinds.filter { !managementKinds.contains($0) }
        evictsBlocks = evictsBlocks || other.evictsBlocks
    }

    func limit(of kind: DocumentKind) -> CountLimit? { limits.first { $0.kinds.contains(kind) } }

    /// Whether clients may not publish on a topic, given as canonical JSON text.
    func isReserved(_ topic: RawSpan) -> Bool {
        report(on: topic).map { !$0.isOpen } ?? SystemTopic.isReserved(topic)
    }

    /// The `Report` that declares a topic as one on which nodes publish notifications; nil for an ordinary topic.
    /// `topic` is JSON string content with minimal escaping.
    func report(on topic: RawSpan) -> Report? {
        guard !topic.isEmpty else { return nil }
        let initial = topic.unsafeLoad(as: UInt8.self)
        guard reportInitials &>> UInt64(initial) & 1 == 1 else { return nil }
        for at in reports.indices where reports[at].initial == initial && reports[at].topics.matches(topic) {
            return reports[at]
        }
        return nil
    }

    func isReported(_ kind: DocumentKind, _ field: String) -> Bool { reportedFields[kind]?.includes(field) ?? false }
}

/// A selection of a document's fields. A name that ends with a slash matches all fields with that prefix.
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
