import CRDT
import Engine
import JSON

package enum Paging {
    package static let defaultLimit = 100
    package static let maximumLimit = 100_000
    /// A page ends after this many bytes, so that one request neither stalls the event loop nor fills the memory.
    package static let maximumBytes = 16 << 20
}

/// The query parameters `limit` and `cursor`, which every list takes.
///
/// A list is a JSON array. If more items follow, the response has a header `Link: <…>; rel="next"` (RFC 8288), whose
/// URL repeats the request with a new cursor. The cursor encodes the `Position` of the last item in the list's order,
/// so it works at every node, and also after that item is deleted. A page can end before `limit`, when it has reached
/// `maximumBytes` or `Meter.stepsPerPage`.
package struct Page<Position: JSONRepresentable>: JSONRecord {
    package var limit = Paging.defaultLimit
    /// The position after which the page starts; nil for the first page.
    package var cursor: Position?
    /// The size at which the page ends. For a slice, the size of the earlier slices is subtracted.
    package internal(set) var maximumBytes = Paging.maximumBytes

    package static var fields: [JSONField<Self>] {
        let cursor = JSONType<String>.text.converting(
            expecting: "a cursor from the Link header of this list",
            read: { text -> Position?? in text.isEmpty ? .some(nil) : position(ofCursor: text).map { .some($0) } },
            write: { $0.map(Self.cursor(at:)) ?? "" })
        return [
            .limit(\.limit),
            .field(
                "cursor", \.cursor, cursor,
                "The position to continue from. Follow the `Link` header of the previous page."),
        ]
    }

    package init() {}

    package init(limit: Int, maximumBytes: Int = Paging.maximumBytes) {
        (self.limit, self.maximumBytes) = (limit, maximumBytes)
    }

    /// The number of items to fetch. The extra one shows whether another page follows.
    package var lookahead: Int { limit + 1 }

    package static func cursor(at position: Position) -> String { Base64URL.encode(position.encoded()) }

    static func position(ofCursor text: String) -> Position? {
        let characters = Array(text.utf8)
        return try? Position(json: JSONValue(Base64URL.decode(characters.span.bytes)))
    }

    /// Builds the response for one page.
    ///
    /// - Parameter items: The first `lookahead` items after the cursor, or all if there are fewer.
    /// - Parameter stoppedAt: The position at which the search for the items ran out of steps, if it did.
    /// - Parameter isReversed: Whether to return the page's items in reverse order.
    /// - Parameter element: Converts an item for the response, or returns nil to omit it.
    package func response<Item, Element>(
        of items: [Item], _ meter: Meter, stoppedAt: Position? = nil, isReversed: Bool = false,
        position: (Item) -> Position?, element: (Item) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        let rest = stoppedAt ?? (items.count > limit ? items.last.flatMap(position) : nil)
        return try fill(from: items, meter, continuingAt: rest, isReversed: isReversed, position, element)
    }

    /// Encodes items until the page is full. When it stops early, the cursor names the last included item, so that it
    /// does not reveal an omitted one.
    fileprivate func fill<Item, Element>(
        from items: [Item], _ meter: Meter, continuingAt rest: Position? = nil, isReversed: Bool = false,
        _ position: (Item) -> Position?, _ element: (Item) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        let (slice, type) = (meter.slice(steps: Meter.stepsPerPage), Element.jsonType)
        var (texts, bytes, last, next) = ([[UInt8]](), 0, Item?.none, rest)
        for item in items {
            var isFull = last != nil && (bytes >= maximumBytes || meter.isOver(slice))
            if !isFull {
                if last == nil { try meter.require(for: "finding an item that the caller may read") }
                let value: Element?
                do { value = try element(item) } catch { throw NodeError(error) }
                guard let value else { continue }
                isFull = texts.count == limit
                if !isFull { texts.append(type.encoded(value)) }
            }
            guard !isFull else {
                next = last.flatMap(position)
                break
            }
            (last, bytes) = (item, bytes + texts[texts.count - 1].count)
            meter.charge(steps: 4)
        }
        if isReversed { texts.reverse() }
        var body = [UInt8(ascii: "[")]
        body.reserveCapacity(bytes + texts.count + 2)
        for text in texts {
            if body.count > 1 { body.append(UInt8(ascii: ",")) }
            body += text
        }
        body.append(UInt8(ascii: "]"))
        return Response(outcome: .reply(Reply(status: 200, cursor: next.map(Self.cursor(at:))), body: body))
    }
}

extension Page<Name> {
    /// Builds a page of a list that is sorted by name. `element` returns nil for a name that the caller may not see.
    ///
    /// - Throws: 422 if skipping hidden names uses up the request's budget before the first item is found.
    package func response<Element>(
        sorting names: some Sequence<Name>, _ meter: Meter, element: (Name) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        try fill(from: names.filter { name in cursor.map { $0 < name } ?? true }.sorted(), meter, { $0 }, element)
    }
}

extension Page<Int> {
    /// Builds a page of a list whose cursor is the item's rank, such as search results.
    package func response<Item, Element>(
        ranking items: [Item], _ meter: Meter, element: (Item) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        try fill(from: items.indices.filter { $0 > cursor ?? -1 }, meter, { $0 }) { try element(items[$0]) }
    }
}

extension Page<HybridTimestamp> {
    /// Builds a page of the documents that satisfy `isWanted`, newest first.
    package func response<Entry, Element>(
        of documents: DocumentsByAge<Entry>, among keys: [Name]? = nil, _ meter: Meter,
        where isWanted: (Name, Entry) -> Bool,
        element: (Name) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        let found =
            keys.map { documents.newest(lookahead, among: $0, before: cursor, where: isWanted) }
            ?? documents.newest(lookahead, before: cursor, where: isWanted)
        return try response(of: found, meter, position: { documents[$0]?.created }, element: element)
    }

    /// Builds a page from the result of an event search. The search must have asked for `lookahead` events.
    package func response<Element>(
        of found: EventPage, _ tx: borrowing Transaction, isReversed: Bool = false,
        element: (FoundEvent) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        try response(
            of: found.events, tx.meter, stoppedAt: found.next, isReversed: isReversed,
            position: \.stamp, element: element)
    }

    /// Builds a page from the result of an event search, copying each event's JSON from the log unchanged.
    package func response<Event>(
        copying found: EventPage, _ tx: borrowing Transaction, isReversed: Bool = false
    ) throws(NodeError) -> Response<[Encoded<Event>]> {
        try response(of: found, tx, isReversed: isReversed) {
            tx.events.readHistory($0, for: tx.caller) { Encoded(bytes: $0.array) }
        }
    }
}

extension JSONField {
    /// The query parameter `limit`. A value above `Paging.maximumLimit` is lowered to it.
    package static func limit(_ path: Path<Int>) -> Self {
        let type = JSONType<Int>.integer(1...Int.max).converting(read: { min($0, Paging.maximumLimit) }, write: { $0 })
        return field("limit", path, type, "The maximum number of items. A page never has more than 100,000.")
    }

    /// The field or query parameter `wait_ms` of a long poll.
    package static func waitMs(_ path: Path<Int>) -> Self {
        field("wait_ms", path, .integer(0...600_000), "How long to wait, in milliseconds.")
    }
}
