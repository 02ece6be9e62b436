import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Sets aside documents whose decisions end the process (docs/operations/quarantine.md).
///
/// The shell reports at start-up which documents were being decided when earlier processes died (`Death`). The service
/// adds these deaths to the replicated document `quarantine/<document>`, so deaths at different nodes add up. At
/// `fatalDeaths`, every node stops deciding the document until an operator releases or deletes it. A node's own deaths
/// count before it has written them, because it might not live to write them.
///
/// | field | value |
/// |---|---|
/// | `death/<id>` | the name of the node that died, or `null` once an operator has released the document |
/// | `announced` | `true` once `document.quarantined` was published |
package struct Quarantine: Service {
    package typealias Request = QuarantineRequest

    private static let fatalDeaths = 2
    private static let deathPrefix = "death/"
    private static let announcedField = "announced"
    private static let released = JSONValue.null.encoded()

    /// The documents that have a record of deaths, or a death at this node.
    private var suspects: Set<String> = []
    /// `suspects` has to be read again, or one of them has changed.
    private var isStale = true
    private var isListStale = true
    /// When to try again to write, if this node could not.
    package private(set) var wake: Instant?
    private var count = 0

    package init() {}

    /// The deaths that count for a document, by field, each with the name of its node.
    private static func deaths(of document: String, _ tx: borrowing Transaction) -> [(field: String, node: String)] {
        let recorded = tx.documents.fields(of: DocumentKind.quarantine.name(document), prefix: deathPrefix)
        let own = tx.settings.deaths.filter { $0.document.isSame(as: document) }.map { "\(deathPrefix)\($0.id)" }
        let unwritten = own.filter { field in !recorded.contains { $0.name == field } }
        return recorded.compactMap { field in (try? JSONValue(field.value))?.string.map { (field.name, $0) } }
            + unwritten.map { ($0, tx.settings.name) }
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .everything: (isStale, isListStale) = (true, true)
        case .document(.quarantine, let key):
            suspects.insert(String(decoding: key, as: UTF8.self))
            isStale = true
        case .document(let kind, let key): if !suspects.isEmpty, suspects.contains(kind.name(key)) { isStale = true }
        case .event: break
        }
    }

    /// Updates `Engine.quarantined`. It must run before the services that decide.
    package mutating func advance(_ tx: inout Transaction) {
        guard isStale || wake.map({ $0 <= tx.now }) ?? false else { return }
        if isListStale {
            suspects = Set(tx.keys(of: .quarantine).map { String(decoding: $0, as: UTF8.self) })
            suspects.formUnion(tx.settings.deaths.map(\.document))
        }
        (isStale, isListStale, wake) = (false, false, nil)
        tx.quarantined = []
        for document in suspects.sorted() {
            let deaths = tx.documents.exists(document) ? Self.deaths(of: document, tx) : []
            if deaths.count >= Self.fatalDeaths { tx.quarantined.insert(Array(document.utf8)) }
            do throws(NodeError) { try record(deaths, of: document, &tx) } catch {
                wake = tx.now.advanced(milliseconds: 1_000)
            }
        }
        count = tx.quarantined.count
    }

    /// Writes the deaths that only this node knows, announces a quarantine, and forgets a document that is gone.
    private mutating func record(
        _ deaths: [(field: String, node: String)], of document: String, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !tx.cluster.isCatchingUp else { throw .catchingUp }
        try tx.cluster.checkWritable()
        let name = DocumentKind.quarantine.name(document)
        guard tx.documents.exists(document) else {
            if tx.documents.exists(name) { try tx.put(name, [.remove]) }
            // A node in memory may still get the document from its peers.
            if !tx.settings.deaths.contains(where: { $0.document == document }) { suspects.remove(document) }
            return
        }
        var changes = deaths.filter { tx.documents.value(of: $0.field, in: name) == nil }.map {
            DocumentMap.Change.set(field: $0.field, value: JSONValue.string($0.node).encoded())
        }
        let isNew = deaths.count >= Self.fatalDeaths && tx.documents.value(of: Self.announcedField, in: name) == nil
        if isNew { changes.append(.set(field: Self.announcedField, value: JSONValue.bool(true).encoded())) }
        guard !changes.isEmpty else { return }
        tx.beginRequest()
        defer { tx.endRequest() }
        try tx.put(name, [.create] + changes)
        guard isNew else { return }
        tx.log(
            .error,
            "nodes died \(deaths.count) times while deciding \(document.shown), so it is quarantined; see GET /api/quarantine"
        )
        try publish("document.quarantined", document, [("died", .texts(deaths.map(\.node)))], &tx)
    }

    private func publish(
        _ type: String, _ document: String, _ fields: [(key: String, value: JSONValue)], _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: "ClusterEvents", type, source: tx.settings.name, [("document", .string(document))] + fields)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("quarantined_documents", "Documents that no node decides, because nodes died deciding them.", count)
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: QuarantineRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        guard request != .list else {
            return reaction.reply(call.id, list: tx.quarantinedNames) { document, out in
                let nodes = Self.deaths(of: document, tx).map(\.node)
                out += JSONValue.object([("document", .string(document)), ("died", .texts(nodes))]).encoded()
                return true
            }
        }
        try tx.cluster.checkWritable()
        let document = try RequestBody(body).requiredText("document", limit: DocumentMap.maximumNameBytes)
        // In safe mode an operator may also remove a document that stalls nodes without ending them.
        let isAllowed =
            tx.quarantined.contains(Array(document.utf8))
            || request == .delete && tx.settings.isSafeMode && tx.documents.exists(document)
        guard isAllowed else {
            throw .notFound("\(document.shown) is not quarantined; GET /api/quarantine lists the documents that are")
        }
        // Released deaths stay in the record, or their nodes would report them again.
        let changes = Self.deaths(of: document, tx).map {
            DocumentMap.Change.set(field: $0.field, value: Self.released)
        }
        let stamp =
            request == .delete
            ? try tx.put(document, [.remove])
            : try tx.put(
                DocumentKind.quarantine.name(document), [.create, .unset(field: Self.announcedField)] + changes)
        let by = JSONValue.string(tx.caller.subject ?? "operator")
        try publish(
            request == .delete ? "document.deleted" : "document.released", document, [("by", by)], &tx)
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }
}
