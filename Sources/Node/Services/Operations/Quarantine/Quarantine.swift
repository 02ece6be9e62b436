import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Quarantines documents whose processing crashes the node (docs/operations/quarantine.md).
///
/// At startup, the server reports which documents were being decided when earlier processes died (`CrashRecord`). The service
/// adds these deaths to the replicated document `quarantine/<document>`, so deaths at different nodes add up. At
/// `fatalDeaths`, every node stops deciding the document until an operator releases or deletes it. A node counts its
/// own deaths before it has written them, because it might crash again first.
///
/// | field | value |
/// |---|---|
/// | `death/<id>` | the name of the node that died, or `null` once an operator has released the document |
/// | `announced` | `true` once `document.quarantined` was published |
package struct Quarantine: Service, ~Copyable {
    private static let fatalDeaths = 2
    private static let died = Table<String?>(.quarantine, "death", .nullable(.text))
    private static let announced = Stored(.quarantine, "announced", .bool)

    /// The documents that have a crash record, or that have crashed this node.
    private var suspects: Set<Name> = []
    /// Whether the suspects must be checked again. If `isListStale` is also set, `suspects` is reloaded first.
    private var isStale = true
    private var isListStale = true
    /// Whether the suspects' crashes may have to be written, and when to retry if that has failed.
    private var isUnrecorded = false
    private var retryAt: Instant?
    private var count = 0

    package static let exports: [ExportRule] = [.omitted(.quarantine, "they record crashes of the cluster's nodes")]

    package init() {}

    /// Returns the unreleased crashes attributed to a document, each with its id and the name of the crashed node.
    /// Includes this node's crashes that are not recorded yet.
    static func deaths(of document: Name, _ tx: borrowing Transaction) throws(NodeError) -> [(id: Name, node: String)] {
        let recorded = try died.entries(of: document, tx)
        let own = tx.settings.deaths.filter { Name($0.document) == document }.map { "\($0.id)" as Name }
        return recorded.compactMap { entry in entry.value.map { (entry.key, $0) } }
            + own.filter { id in !recorded.contains { $0.key == id } }.map { ($0, tx.settings.name) }
    }

    // MARK: - Following the log

    package static let interests = Interests(documents: [.quarantine])

    /// A suspect can be a document of any kind.
    package var followsEverything: Bool { !suspects.isEmpty }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .everything: (isStale, isListStale) = (true, true)
        case .document(.quarantine, let key):
            suspects.insert(key)
            isStale = true
        case .document(let kind, let key):
            if !suspects.isEmpty, suspects.contains(Name(kind.name(key))) { isStale = true }
        case .event: break
        }
    }

    /// Updates `ClusterState.quarantined`. It must run before the services that process documents, so that they skip
    /// quarantined ones.
    package static let background: [BackgroundWork<Self>] = [
        .serve { $0.review(&$1) },
        .record(wake: { $0.retryAt }) { $0.recordDeaths(&$1) },
    ]

    private mutating func review(_ tx: inout Transaction) {
        guard isStale else { return }
        if isListStale { suspects = Set(tx.keys(of: .quarantine) + tx.settings.deaths.map { Name($0.document) }) }
        (isStale, isListStale, isUnrecorded) = (false, false, true)
        let quarantined = suspects.sorted().filter {
            tx.documents.exists($0.text) && (try? Self.deaths(of: $0, tx).count) ?? 0 >= Self.fatalDeaths
        }
        (tx.cluster.quarantined, count) = (quarantined, quarantined.count)
    }

    private mutating func recordDeaths(_ tx: inout Transaction) {
        guard isUnrecorded || retryAt.map({ $0 <= tx.now }) ?? false else { return }
        (isUnrecorded, retryAt) = (false, nil)
        for document in suspects.sorted() {
            do throws(NodeError) {
                try record(tx.documents.exists(document.text) ? Self.deaths(of: document, tx) : [], of: document, &tx)
            } catch  where error.code == .unreadableValue {
                tx.report(error, while: "quarantine of \(document.shown)")
            } catch {
                retryAt = tx.now.advanced(milliseconds: 1_000)
            }
        }
    }

    /// Writes this node's unrecorded deaths, announces a new quarantine, and removes the record of a deleted document.
    private mutating func record(
        _ deaths: [(id: Name, node: String)], of document: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.quarantine.name(document)
        guard tx.documents.exists(document.text) else {
            if tx.documents.exists(name) { try tx.put(name, [.remove]) }
            // Keep a suspect that has crashed this node. A node without a disk may still receive the document from its
            // peers.
            if !tx.settings.deaths.contains(where: { Name($0.document) == document }) { suspects.remove(document) }
            return
        }
        var changes = deaths.filter { tx.documents.value(of: Self.died[$0.id].name, in: name) == nil }.map {
            Self.died[$0.id].set($0.node)
        }
        let isNew = deaths.count >= Self.fatalDeaths && tx.documents.value(of: Self.announced.name, in: name) == nil
        if isNew { changes.append(Self.announced.set(true)) }
        guard !changes.isEmpty else { return }
        try tx.atomically { tx in
            try tx.put(name, [.create] + changes)
            guard isNew else { return }
            tx.log(
                .error,
                "nodes crashed \(deaths.count) times while deciding \(document.shown), so it is quarantined; see GET "
                    + "/api/quarantine"
            )
            try Self.publish("document.quarantined", Case(document: document, nodes: deaths.map(\.node)), &tx)
        }
    }

    private static func publish(_ type: String, _ data: some JSONRepresentable, _ tx: inout Transaction)
        throws(NodeError)
    {
        try tx.publish(topic: SystemTopic.cluster, type, source: Name(tx.settings.name), data)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("quarantined_documents", "Documents that are quarantined because they crashed nodes.", count)
    }

    /// Ends a quarantine by deleting or releasing the document.
    func end(_ document: Name, deleting: Bool, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        // In safe mode, an operator may also delete a document that stalls nodes without crashing them.
        // A tenant may not, because it could delete its cap.
        let mayDeleteAny = if case .key? = tx.caller.identity { true } else { tx.settings.tenant == nil }
        let isAllowed =
            tx.cluster.quarantined.contains(document)
            || deleting && mayDeleteAny && tx.settings.isSafeMode && tx.documents.exists(document.text)
        guard isAllowed else {
            throw .notFound("\(document.shown) is not quarantined; GET /api/quarantine lists the documents that are")
        }
        let stamp: HybridTimestamp
        if deleting {
            stamp = try tx.put(document.text, [.remove])
        } else {
            // Set released crashes to null instead of removing them. Otherwise their nodes would record them again.
            let changes = try Self.deaths(of: document, tx).map { Self.died[$0.id].set(nil) }
            stamp = try tx.put(DocumentKind.quarantine.name(document), [.create, Self.announced.unset] + changes)
        }
        let data: JSONValue = ["document": .string(document.text), "by": .string(tx.caller.subject ?? "operator")]
        try Self.publish(deleting ? "document.deleted" : "document.released", data, &tx)
        return .noContent(stamp: stamp)
    }
}
