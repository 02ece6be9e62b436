import CRDT
import Engine
import JSON
import Search

/// Finds keys of shared context by the words of their names and values.
///
/// A namespace is indexed on its first search. Later searches index only the keys that have changed since.
struct ContextSearch: Sendable {
    private struct Namespace: Sendable {
        var index = TextIndex()
        /// The document version that was last indexed.
        var version: UInt64?
        var keys: [(name: Name, stamp: HybridTimestamp)?] = []
        var numbers: [Name: UInt32] = [:]
        var free: [UInt32] = []

        mutating func remove(_ number: UInt32) {
            guard let (name, _) = keys[Int(number)] else { return }
            index.remove(number)
            (numbers[name], keys[Int(number)]) = (nil, nil)
            free.append(number)
        }

        mutating func set(_ name: Name, _ stamp: HybridTimestamp, _ parts: [String]) {
            let number = numbers[name] ?? free.popLast() ?? UInt32(keys.count)
            if Int(number) == keys.count { keys.append(nil) }
            (numbers[name], keys[Int(number)]) = (number, (name, stamp))
            index.set(number, parts)
        }
    }

    private var namespaces = Cache<Name, Namespace>(maximumCount: 1_024, maximumCost: 32 << 20)

    /// The memory used by all indexes.
    var byteCount: Int { namespaces.cost }

    /// Frees the index of a namespace that has ended.
    mutating func remove(_ document: String) { namespaces.remove(Name(document)) }

    /// Has a key indexed again, because a patch may have changed it without a new write.
    mutating func forget(_ key: Contexts.Key) {
        guard var namespace = namespaces.remove(Name(key.document)) else { return }
        if let number = namespace.numbers[key.name] { namespace.remove(number) }
        namespace.version = nil
        namespaces.insert(namespace, for: Name(key.document), cost: namespace.index.byteCount)
    }

    /// Returns the keys that contain a word of `query`, best match first. `document` is the namespace's document, whose
    /// field names start with `prefix`.
    ///
    /// - Throws: 503 if indexing exhausts the meter. The next search continues where this one stopped.
    mutating func find(
        _ query: String, in document: String, prefix: String, _ documents: borrowing DocumentMap, _ meter: Meter
    ) throws(NodeError) -> [Name] {
        guard documents.exists(document) else { return [] }
        var namespace = namespaces.remove(Name(document)) ?? Namespace()
        let wasCurrent = namespace.version == documents.version(of: document)
        if !wasCurrent { Self.refresh(&namespace, document, prefix, documents, meter) }
        var found: [(name: Name, score: Double)] = []
        namespace.index.forEachMatch(query) { number, score in
            if let (name, _) = namespace.keys[Int(number)] { found.append((name, score)) }
        }
        namespaces.insert(namespace, for: Name(document), cost: namespace.index.byteCount)
        guard wasCurrent || !meter.isExhausted else {
            throw NodeError(.unavailable, "this node is still indexing the namespace; repeat the search")
        }
        // The work of indexing must not make the page of results fail.
        meter.beginUnit()
        return found.sorted { $0.score != $1.score ? $0.score > $1.score : $0.name < $1.name }.map(\.name)
    }

    private static func refresh(
        _ namespace: inout Namespace, _ document: String, _ prefix: String, _ documents: borrowing DocumentMap,
        _ meter: Meter
    ) {
        var present: Set<Name> = []
        var changed: [(name: Name, stamp: HybridTimestamp)] = []
        _ = documents.readFields(of: Array(document.utf8).span.bytes) { field, _, stamp in
            let name = field.withUnsafeBytes { Name(bytes: $0.dropFirst(prefix.utf8.count)) }
            present.insert(name)
            guard namespace.numbers[name].flatMap({ namespace.keys[Int($0)]?.stamp }) != stamp else { return }
            changed.append((name, stamp))
        }
        for (name, number) in namespace.numbers where !present.contains(name) { namespace.remove(number) }
        meter.charge(steps: 10 * present.count)
        for (name, stamp) in changed {
            guard !meter.isExhausted else {
                namespace.version = nil
                return
            }
            let stored = documents.value(of: prefix + name.text, in: document) ?? []
            var parts = [name.text]
            if let json = meter.parse(stored.span.bytes), var entry = try? Contexts.Entry(json: json, .stored) {
                let key = Contexts.Key(Name(document.dropping(bytes: DocumentKind.context.prefix.utf8.count)), name)
                try? key.complete(&entry, in: documents)
                collect(entry.value, into: &parts)
            }
            meter.charge(steps: stored.count / TextIndex.bytesPerStep)
            namespace.set(name, stamp, parts)
        }
        namespace.version = documents.version(of: document)
    }

    /// Collects all strings, numbers and field names of a value. Of a blob, only the file name is known.
    private static func collect(_ value: JSONValue, into parts: inout [String]) {
        switch value {
        case .null, .bool: break
        case .number(let text), .string(let text): parts.append(text)
        case .array(let elements): for element in elements { collect(element, into: &parts) }
        case .object where value.isBlobReference: if let name = value["name"]?.string { parts.append(name) }
        case .object(let members):
            for (name, value) in members {
                parts.append(name)
                collect(value, into: &parts)
            }
        }
    }
}
