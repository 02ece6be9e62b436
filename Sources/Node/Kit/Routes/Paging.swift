import Engine
import JSON

/// The limits of lists.
package enum Paging {
    package static let defaultLimit = 100
    package static let maximumLimit = 100_000
    /// A list ends after this many bytes, so that one request neither stalls the event loop nor fills the memory.
    package static let maximumBytes = 8 << 20
    /// The same for lists of events and documents, which clients fetch in bulk.
    package static let maximumBulkBytes = 16 << 20
}

extension JSONField {
    /// The query parameter `limit`. A value above `Paging.maximumLimit` is lowered to it.
    package static func limit(_ path: Path<Int>) -> Self {
        let type = JSONType<Int>.integer(1...Int.max).converting(read: { min($0, Paging.maximumLimit) }, write: { $0 })
        return field("limit", path, type, "The most entries; never more than \(Paging.maximumLimit).")
    }

    /// The field or query parameter `wait_ms` of a long poll.
    package static func waitMs(_ path: Path<Int>) -> Self {
        field("wait_ms", path, .integer(0...600_000), "How long to wait, in milliseconds.")
    }
}

/// The query of a list that is ordered by name. A page can end early; the list is complete once a page is empty.
package struct NamePage: JSONRecord {
    private var after: Name = ""
    private var limit = Paging.maximumLimit

    package static let fields: [JSONField<Self>] = [
        .field("after", \.after, .anyName, "Only names that follow this one: the next page."), .limit(\.limit),
    ]

    package init() {}

    /// The page of these names. `item` returns nil for a name that the caller may not see.
    ///
    /// - Throws: 422 if hidden names take all work of the request before the first item is found.
    package func response<Item>(
        of names: [Name], _ meter: Meter, item: (Name) throws -> Item?
    ) throws(NodeError) -> Response<[Item]> {
        let (slice, type) = (meter.slice(steps: Meter.stepsPerPage), Item.jsonType)
        var (out, count) = ([UInt8(ascii: "[")], 0)
        for name in names.filter({ after < $0 }).sorted() {
            guard count < limit, count == 0 || !meter.isOver(slice) else { break }
            try meter.require(for: "finding an entry that the caller may read")
            let value: Item?
            do { value = try item(name) } catch { throw NodeError(error) }
            guard let text = value.map(type.encoded) else { continue }
            meter.charge(steps: 50 + Meter.steps(toParse: text.span.bytes))
            out += (count == 0 ? [] : [UInt8(ascii: ",")]) + text
            count += 1
        }
        return Response(outcome: .reply(Reply(status: 200), body: out + [UInt8(ascii: "]")]))
    }
}
