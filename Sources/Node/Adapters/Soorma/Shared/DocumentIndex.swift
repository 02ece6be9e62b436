import CRDT
import Engine
import JSON
import ServiceKit

/// An inverted index over the documents of one kind. It maps each term, which a `Reader` extracts from the fields, to
/// its documents in creation order. It is derived only from documents, so nodes that have indexed the same documents
/// return the same results.
package struct DocumentIndex: Sendable {
    /// Adds the terms of one field. `key` identifies the document within its kind. If the reader throws, the error is
    /// logged and counted, and the document is indexed by its other fields.
    package typealias Reader =
        @Sendable (
            _ key: Name, _ field: RawSpan, _ value: RawSpan, _ terms: inout Set<Name>
        ) throws -> Void

    /// One change that `refresh` reports to its observer.
    package enum Step: Sendable {
        /// All documents will be read again.
        case cleared
        /// The document with this key has changed or was removed.
        case read(Name)
    }

    private struct Entry: Sendable {
        let created: HybridTimestamp
        let updated: HybridTimestamp
        let terms: Set<Name>
    }

    private struct Position: Comparable, Sendable {
        let created: HybridTimestamp
        let key: Name

        static func < (a: Self, b: Self) -> Bool { (a.created, a.key) < (b.created, b.key) }
    }

    package let kind: DocumentKind
    private let read: Reader?
    private var stale = StaleDocuments()
    /// A stack of the keys that `refresh` still has to read.
    private var waiting: [Name] = []
    private var entries: [Name: Entry] = [:]
    private var positions: [Name: [Position]] = [:]

    /// Without a reader it only counts the documents.
    package init(_ kind: DocumentKind, _ read: Reader? = nil) { (self.kind, self.read) = (kind, read) }

    /// The number of documents as of the last `refresh`.
    package var count: Int { entries.count }
    package var termCount: Int { positions.count }

    // MARK: - Following documents

    /// Notes a change of a document of this kind. `refresh` reads the document.
    package mutating func follow(_ change: Change) { stale.follow(change, of: kind) }

    /// Whether changed documents are still to be read.
    package var isRefreshDue: Bool { !waiting.isEmpty || !stale.isEmpty }

    /// Reads changed documents. If a meter is given, stops when it is exhausted; the next call resumes.
    package mutating func refresh(
        _ tx: borrowing Transaction, within meter: Meter? = nil, observer: (Step) -> Void = { _ in }
    ) {
        if !stale.isEmpty {
            let (keys, isEverything) = stale.take()
            if isEverything {
                (entries, positions) = ([:], [:])
                observer(.cleared)
                // The oldest are read first, so that each position is appended to the lists of its terms.
                let all = tx.documents.names(prefix: kind.prefix).map { Name(bytes: $0) }.compactMap { key in
                    tx.documents.created(kind.name(key)).map { Position(created: $0, key: key) }
                }
                waiting = all.sorted(by: >).map(\.key)
            } else {
                waiting += keys.reversed()
            }
        }
        while meter?.isExhausted != true, let key = waiting.popLast() {
            meter?.charge(steps: read == nil ? 10 : 60)
            observer(.read(key))
            guard let read else {
                replace(key, tx.documents.created(kind.name(key)).map { Entry(created: $0, updated: $0, terms: []) })
                continue
            }
            let name = Array(kind.name(key).utf8)
            var terms: Set<Name> = []
            var latest: HybridTimestamp?
            var (byteCount, problem) = (0, nil as (any Error)?)
            let created = tx.documents.readFields(of: name.span.bytes, inOrder: false) { field, value, stamp in
                latest = max(latest ?? stamp, stamp)
                do { try read(key, field, value, &terms) } catch { problem = error }
                byteCount += field.byteCount + value.byteCount
            }
            if let problem { tx.report(NodeError(problem), while: "indexing \(kind.name(key).shown)") }
            // A reader may parse the values.
            meter?.charge(steps: 4 * terms.count, bytes: 8 * byteCount)
            replace(key, created.map { Entry(created: $0, updated: max($0, latest ?? $0), terms: terms) })
        }
    }

    /// Reads the documents that have changed before a request uses the index.
    ///
    /// - Throws: 503 if that takes more work than one request may use.
    package mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) {
        refresh(tx, within: tx.meter)
        try checkReady()
    }

    /// Throws 503 if the last `refresh` has stopped early.
    package func checkReady() throws(NodeError) {
        if !waiting.isEmpty { throw .notIndexed(waiting.count) }
    }

    private mutating func replace(_ key: Name, _ new: Entry?) {
        let old = entries[key]
        entries[key] = new
        // A document that was removed and created again has another position.
        let kept = old?.created == new?.created ? old?.terms.intersection(new?.terms ?? []) ?? [] : []
        if let old {
            let position = Position(created: old.created, key: key)
            for term in old.terms where !kept.contains(term) {
                let index = index(of: position, term)
                positions[term]?.remove(at: index)
                if positions[term]?.isEmpty ?? false { positions[term] = nil }
            }
        }
        if let new {
            let position = Position(created: new.created, key: key)
            for term in new.terms where !kept.contains(term) {
                let index = index(of: position, term)
                positions[term, default: []].insert(position, at: index)
            }
        }
    }

    /// The index of a position in a term's list, or its insertion point.
    private func index(of position: Position, _ term: Name) -> Int {
        positions[term]?.partitionPoint { $0 >= position } ?? 0
    }

    // MARK: - Finding

    /// When a document was last written; nil if it does not exist.
    package func updated(_ key: Name) -> HybridTimestamp? { entries[key]?.updated }

    /// The documents that have a term, newest first.
    package func keys(_ term: Name) -> some Sequence<Name> { (positions[term] ?? []).reversed().lazy.map(\.key) }

    /// The newest document that has a term, optionally restricted to one tenant.
    package func newest(_ term: Name, of tenancy: Tenancy? = nil) -> Name? {
        let prefix = tenancy.map { Tenancy.key($0.tenant, "") } ?? ""
        return keys(term).first { $0.text.utf8.starts(with: prefix.text.utf8) }
    }
}

extension StaleDocuments {
    /// Notes a change of a document of this kind.
    package mutating func follow(_ change: Change, of kind: DocumentKind) {
        switch change {
        case .document(kind, let key): note(key)
        case .everything: noteEverything()
        case .document, .event: break
        }
    }

    /// Whether the backlog is large enough to read in the background instead of in the next request.
    package var areMany: Bool { isEverything || keys.count >= 256 }
}

extension JSONType {
    /// Reads the value of a field in a `DocumentIndex.Reader`.
    package func read(_ value: RawSpan, of field: RawSpan) throws(NodeError) -> Value {
        try read(stored: value.array, at: field.string)
    }
}
