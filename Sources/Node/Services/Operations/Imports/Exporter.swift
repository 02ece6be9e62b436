import CRDT
import Engine
import JSON
import ServiceKit

/// The destination of an export, and its access to the blobs of the data directory.
package protocol ExportOutput {
    /// Adds a line, after those of the blobs that have not been added yet.
    mutating func add(_ line: [UInt8], blobs: [BlobDigest]) throws
    mutating func noteDamage(_ text: String)
    func contents(of blob: BlobDigest) throws -> [UInt8]
}

/// Writes the lines for the state of a cluster or one tenant (docs/reference/export.md).
///
/// Items precede the events, so that a chat exists when its messages arrive.
package struct Exporter {
    /// Everything is selected if both lists are empty.
    package struct Selection {
        /// Kinds, names of documents, and prefixes of names that end with a slash.
        let names: [String]
        let topics: [TopicPattern]

        package init(names: [String], topics: [TopicPattern]) { (self.names, self.topics) = (names, topics) }

        package var isEverything: Bool { names.isEmpty && topics.isEmpty }

        func includes(_ name: String) -> Bool { isEverything || names.contains { Self.matches($0, name) } }

        func includes(_ kind: EventKind, _ address: Name) -> Bool {
            let text = address.canonical
            return isEverything || topics.contains { $0.matches(kind, text.span.bytes) }
        }

        static func matches(_ selector: String, _ name: String) -> Bool {
            selector.isSame(as: name) || selector == DocumentKind(of: name).rawValue
                || selector.hasSuffix("/") && name.utf8.starts(with: selector.utf8)
        }
    }

    private let data: DataExport, rules: [ExportRule], workKinds: [DocumentKind], selection: Selection
    /// The names of all documents.
    private let names: [DocumentKind: [String]]
    private var preparers: [DocumentKind: ExportRule.Prepare] = [:]
    private var parents: [Name: String] = [:], parts: [Name: [String]] = [:]

    /// Throws if a name of the selection matches nothing.
    package init(_ data: DataExport, _ rules: [ExportRule], _ declarations: Declarations, _ selection: Selection) throws
    {
        (self.data, self.rules, workKinds, self.selection) = (data, rules, declarations.movingKinds, selection)
        let all = data.documents.names(prefix: "").map { Name(bytes: $0).text }
        names = Dictionary(grouping: all) { DocumentKind(of: $0) }
        let selectable = all + rules.flatMap { [names] rule in (names[rule.kind] ?? []).compactMap(rule.selector) }
        for selector in selection.names where !selectable.contains(where: { Selection.matches(selector, $0) }) {
            let kinds = names.keys.map(\.rawValue).sorted().joined(separator: ", ")
            let similar = names[DocumentKind(of: selector)]?.prefix(5).joined(separator: ", ")
            throw NodeError.notFound(
                "the data has no \(selector.shown); "
                    + (similar.map { "it has, for example, \($0)" } ?? "its kinds are: \(kinds)"))
        }
        for rule in rules { preparers[rule.kind] = try rule.prepare?(data.documents) }
    }

    package mutating func write(_ archive: inout some ArchiveFiles, to output: inout some ExportOutput) throws {
        for kind in names.keys.map(\.rawValue).sorted() where !rules.contains(where: { $0.kind.rawValue == kind }) {
            output.noteDamage("documents of the unknown kind \(kind); export with the release that has written them")
        }
        findParts(output)
        for rule in rules { try writeItems(of: rule, to: &output) }
        try writeEvents(&archive, to: &output)
        for signal in ExportedSignal.all(in: data.signals, atMs: data.lastWriteMs)
        where selection.includes(.semp, signal.scope) {
            try output.add(Self.line("signal", "signal/\(signal.scope)/\(signal.pattern)", signal.encoded()), blobs: [])
        }
        let rankings = data.rankings.names.count { selection.includes(.semp, $0) }
        try Self.noteOmitted(rankings, "ranking", because: "agents learn them again from new outcomes", to: &output)
    }

    private static func noteOmitted(
        _ count: Int, _ kind: String, because reason: String, to output: inout some ExportOutput
    ) throws {
        let fields: JSONValue = ["count": .number(count), "reason": .string(reason)]
        if count > 0 { try output.add(line("omitted", kind, fields.encoded()), blobs: []) }
    }

    /// Puts `kind` and `name` before the fields of a JSON object.
    private static func line(_ kind: String, _ name: String, _ object: [UInt8]) -> [UInt8] {
        let head: JSONValue = ["kind": .string(kind), "name": .string(name)]
        return Array(head.encoded().dropLast()) + [UInt8(ascii: ",")] + Array(object.dropFirst())
    }

    // MARK: - Items

    private func read(_ name: String, _ output: some ExportOutput) throws -> ExportedDocument {
        try ExportedDocument(
            name, in: data.documents, readBlob: workKinds.contains(DocumentKind(of: name)) ? output.contents : nil)
    }

    /// An unreadable document stays an item, and is reported when it is written.
    private mutating func findParts(_ output: some ExportOutput) {
        let hasWork = workKinds.contains { names[$0]?.contains(where: selection.includes) == true }
        for rule in rules where hasWork || !workKinds.contains(rule.kind) {
            guard let findParent = rule.parent else { continue }
            for name in names[rule.kind] ?? [] {
                guard let parent = try? findParent(read(name, output), data.documents), data.documents.exists(parent),
                    !sequence(first: parent, next: { [parents] in parents[Name($0)] }).contains(name)
                else { continue }
                parents[Name(name)] = parent
                parts[Name(parent), default: []].append(name)
            }
        }
    }

    private func family(of name: String) -> [String] { [name] + (parts[Name(name)] ?? []).flatMap(family) }

    private func isSelected(_ name: String, _ rule: ExportRule) -> Bool {
        family(of: parents[Name(name)] ?? name).contains(where: selection.includes)
            || rule.selector(of: name).map(selection.includes) == true
    }

    private func writeItems(of rule: ExportRule, to output: inout some ExportOutput) throws {
        let roots = (names[rule.kind] ?? []).filter { parents[Name($0)] == nil && isSelected($0, rule) }
        if case .omitted(let reason) = rule.handling {
            return try Self.noteOmitted(roots.count, rule.kind.rawValue, because: reason, to: &output)
        }
        // Lists and queues are ordered by creation.
        for (_, root) in roots.map({ (data.documents.created($0) ?? .never, $0) }).sorted(by: <) {
            let prepared: [[ExportedDocument]]
            do {
                prepared = try family(of: root).map { name in
                    let document = try read(name, output)
                    return try preparers[document.kind]?(document) ?? [document]
                }
            } catch {
                if error is StoreError { throw error }
                output.noteDamage("\(root): \((error as? NodeError)?.message ?? "\(error)")")
                continue
            }
            for first in prepared[0] {
                let item = ImportRequest.Item(documents: [first] + prepared.dropFirst().joined())
                let name = first.name + (first.entry.map { "/\($0)" } ?? "")
                try output.add(Self.line("item", name, item.encoded()), blobs: item.documents.flatMap(\.blobs))
            }
        }
    }

    // MARK: - Events

    private func writeEvents(_ archive: inout some ArchiveFiles, to output: inout some ExportOutput) throws {
        let histories = rules.compactMap { rule -> (rule: ExportRule, topics: TopicPattern)? in
            guard let topics = (rule.history?.topics).flatMap({ TopicPattern($0) }),
                names[rule.kind]?.contains(where: { isSelected($0, rule) }) == true
            else { return nil }
            return (rule, topics)
        }
        func isWanted(_ event: ExportedEvent) -> Bool {
            let address = event.address.canonical
            return selection.includes(event.view.kind, event.address)
                || histories.contains { rule, topics in
                    topics.matches(event.view.kind, address.span.bytes)
                        && rule.history.map { isSelected(rule.kind.name($0.key(event)), rule) } == true
                }
        }
        let topics =
            selection.isEverything
            ? [">", "hypha.>"].compactMap { TopicPattern($0) } : selection.topics + histories.map(\.topics)
        let damage = try data.readEvents(&archive, topics: topics) { json in
            guard let event = try? ExportedEvent(json) else {
                return output.noteDamage("the event \(Name(bytes: json).shown)… is unreadable")
            }
            guard isWanted(event) else { return }
            let fields = Array("{\"event\":".utf8) + json + [UInt8(ascii: "}")]
            try output.add(
                Self.line("event", event.topic, fields),
                blobs: BlobDigest.references(in: json.span.bytes))
        }
        for text in data.damage + damage { output.noteDamage(text) }
    }
}

extension ExportRule {
    /// The other name that selects a document.
    fileprivate func selector(of document: String) -> String? {
        selectedWith?(Name(document.dropping(prefix: kind.prefix) ?? ""))
    }
}

extension ExportedEvent {
    /// The name under which retention policies and `--topic` select it.
    fileprivate var topic: String {
        switch view.kind {
        case .bus: address.text
        case .semp: "hypha.scopes.\(address)"
        case .message: "hypha.direct_messages.\(address)"
        case .chat: "hypha.chats.\(address)"
        }
    }
}
