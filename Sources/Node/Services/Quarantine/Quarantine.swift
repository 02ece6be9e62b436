import CRDT
import Deciding
import Engine
import Gossip
import JSON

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
    private static func deaths(of document: String, _ engine: borrowing Engine) -> [(field: String, node: String)] {
        let recorded = engine.documents.fields(of: DocumentKind.quarantine.name(document), prefix: deathPrefix)
        let own = engine.settings.deaths.filter { $0.document.isSame(as: document) }.map { "\(deathPrefix)\($0.id)" }
        let unwritten = own.filter { field in !recorded.contains { $0.name == field } }
        return recorded.compactMap { field in (try? JSONValue(field.value))?.string.map { (field.name, $0) } }
            + unwritten.map { ($0, engine.settings.name) }
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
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
    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard isStale || wake.map({ $0 <= reaction.now }) ?? false else { return }
        if isListStale {
            suspects = Set(engine.keys(of: .quarantine).map { String(decoding: $0, as: UTF8.self) })
            suspects.formUnion(engine.settings.deaths.map(\.document))
        }
        (isStale, isListStale, wake) = (false, false, nil)
        engine.quarantined = []
        for document in suspects.sorted() {
            let deaths = engine.documents.exists(document) ? Self.deaths(of: document, engine) : []
            if deaths.count >= Self.fatalDeaths { engine.quarantined.insert(Array(document.utf8)) }
            do throws(NodeError) { try record(deaths, of: document, &engine, &reaction) } catch {
                wake = reaction.now.advanced(milliseconds: 1_000)
            }
        }
        count = engine.quarantined.count
    }

    /// Writes the deaths that only this node knows, announces a quarantine, and forgets a document that is gone.
    private mutating func record(
        _ deaths: [(field: String, node: String)], of document: String, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard !engine.isCatchingUp else { throw .catchingUp }
        try engine.checkWritable()
        let name = DocumentKind.quarantine.name(document)
        guard engine.documents.exists(document) else {
            if engine.documents.exists(name) { try engine.put(name, [.remove], &reaction) }
            // A node in memory may still get the document from its peers.
            if !engine.settings.deaths.contains(where: { $0.document == document }) { suspects.remove(document) }
            return
        }
        var changes = deaths.filter { engine.documents.value(of: $0.field, in: name) == nil }.map {
            DocumentMap.Change.set(field: $0.field, value: JSONValue.string($0.node).encoded())
        }
        let isNew = deaths.count >= Self.fatalDeaths && engine.documents.value(of: Self.announcedField, in: name) == nil
        if isNew { changes.append(.set(field: Self.announcedField, value: JSONValue.bool(true).encoded())) }
        guard !changes.isEmpty else { return }
        engine.beginRequest()
        defer { engine.endRequest(&reaction) }
        try engine.put(name, [.create] + changes, &reaction)
        guard isNew else { return }
        reaction.log(
            .error,
            "nodes died \(deaths.count) times while deciding \(document.shown), so it is quarantined; see GET /api/quarantine"
        )
        try publish("document.quarantined", document, [("died", .texts(deaths.map(\.node)))], &engine, &reaction)
    }

    private func publish(
        _ type: String, _ document: String, _ fields: [(key: String, value: JSONValue)], _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.publish(
            topic: "ClusterEvents", type, source: engine.settings.name, [("document", .string(document))] + fields,
            &reaction)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("quarantined_documents", "Documents that no node decides, because nodes died deciding them.", count)
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: QuarantineRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard request != .list else {
            return reaction.reply(call.id, list: engine.quarantinedNames) { document, out in
                let nodes = Self.deaths(of: document, engine).map(\.node)
                out += JSONValue.object([("document", .string(document)), ("died", .texts(nodes))]).encoded()
                return true
            }
        }
        try engine.checkWritable()
        let document = try RequestBody(body).requiredText("document", limit: DocumentMap.maximumNameBytes)
        // In safe mode an operator may also remove a document that stalls nodes without ending them.
        let isAllowed =
            engine.quarantined.contains(Array(document.utf8))
            || request == .delete && engine.settings.isSafeMode && engine.documents.exists(document)
        guard isAllowed else {
            throw .notFound("\(document.shown) is not quarantined; GET /api/quarantine lists the documents that are")
        }
        // Released deaths stay in the record, or their nodes would report them again.
        let changes = Self.deaths(of: document, engine).map {
            DocumentMap.Change.set(field: $0.field, value: Self.released)
        }
        let stamp =
            request == .delete
            ? try engine.put(document, [.remove], &reaction)
            : try engine.put(
                DocumentKind.quarantine.name(document), [.create, .unset(field: Self.announcedField)] + changes,
                &reaction)
        let by = JSONValue.string(call.caller.subject ?? "operator")
        try publish(
            request == .delete ? "document.deleted" : "document.released", document, [("by", by)], &engine, &reaction)
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }
}
