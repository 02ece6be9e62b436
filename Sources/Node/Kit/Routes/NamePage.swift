import JSON

/// A page of a list that is ordered by name. A page can end early; the list is complete once a page is empty.
package struct NamePage: Sendable {
    private let after: [UInt8]
    private let limit: Int

    package static let parameters: [Operation.Parameter] = [
        .query("after", .text(), "Only names that follow this one: the next page."),
        .limit(default: Query.maximumLimit),
    ]

    package init(_ query: Query) throws(BadQuery) {
        (after, limit) = (Array((query["after"] ?? "").utf8), try query.page(default: Query.maximumLimit).limit)
    }

    /// The page as a JSON array. `item` returns nil for a name that the caller does not see.
    ///
    /// - Throws: 422 if hidden names take all work of the request before the first item is found.
    package func json(of names: [[UInt8]], within meter: Meter, item: (String) -> JSONValue?) throws(NodeError)
        -> [UInt8]
    {
        let wanted = names.filter { after.lexicographicallyPrecedes($0) }.sorted { $0.lexicographicallyPrecedes($1) }
        let slice = meter.slice(steps: Meter.stepsPerPage)
        var (out, count) = ([UInt8(ascii: "[")], 0)
        for name in wanted {
            guard count < limit, count == 0 || !meter.isOver(slice) else { break }
            try meter.require(for: "finding an entry that the caller may read")
            guard let value = item(String(decoding: name, as: UTF8.self)) else { continue }
            let text = value.encoded()
            meter.charge(steps: 50 + value.valueCount, bytes: 2 * text.count)
            out += (count == 0 ? [] : [UInt8(ascii: ",")]) + text
            count += 1
        }
        return out + [UInt8(ascii: "]")]
    }
}
