import CRDT
import Engine
import JSON

/// The preconditions of a request for a key (RFC 9110, section 13.1). A key's entity tag is the stamp of its last
/// write.
struct Condition: JSONRecord {
    /// The values of `If-Match` and `If-None-Match`; empty if the header is missing.
    private var match = "", noneMatch = ""

    /// `*`, or a list of entity tags (RFC 9110, section 8.8.3).
    private static let tags = JSONType.text(
        bytes: 1...8_192, pattern: #"^(\*|(W/)?"[!#-+\x2d-~]*"(, ?(W/)?"[!#-+\x2d-~]*")*)$"#)
    static let fields: [JSONField<Self>] = [
        .field("If-Match", \.match, tags, "Only if the key's `ETag` is one of these.").inHeader,
        .field(
            "If-None-Match", \.noneMatch, tags,
            "Only if the key's `ETag` is none of these. With `*`, only if the key does not exist."
        )
        .inHeader,
    ]

    var isEmpty: Bool { match.isEmpty && noneMatch.isEmpty }

    /// Whether `If-None-Match` matches the key's current version. `stamp` is nil if the key does not exist.
    func isKnown(_ stamp: HybridTimestamp?) throws(NodeError) -> Bool {
        noneMatch.isEmpty ? false : try Self.names(noneMatch, stamp, "If-None-Match")
    }

    /// Whether a list of entity tags contains `stamp`. `*` matches any existing key. A weak tag never matches in a
    /// strong comparison (RFC 9110, section 8.8.3.2).
    private static func names(
        _ list: String, _ stamp: HybridTimestamp?, _ header: StaticString, isStrong: Bool = false
    ) throws(NodeError) -> Bool {
        if list == "*" { return stamp != nil }
        var isNamed = false
        for part in list.split(separator: ",") {
            let tag = part.filter { $0 != " " && $0 != "\t" }
            let quoted = tag.hasPrefix("W/") ? tag.dropFirst(2) : tag[...]
            guard quoted.count >= 2, quoted.first == "\"", quoted.last == "\"" else {
                throw .invalid(
                    field: header, "expected * or the ETag of a response, including its quotes, found \(tag.shown)")
            }
            if isStrong, tag.hasPrefix("W/") { continue }
            if let stamp, quoted.dropFirst().dropLast() == stamp.description { isNamed = true }
        }
        return isNamed
    }

    /// Throws 412 if a precondition fails. Reads ignore `If-None-Match` here, because a match results in 304 instead.
    func check(_ key: Name, _ stamp: HybridTimestamp?, isRead: Bool = false) throws(NodeError) {
        let isKnown = try isRead ? false : isKnown(stamp)
        let isMatched = match.isEmpty ? true : try Self.names(match, stamp, "If-Match", isStrong: true)
        if isMatched, !isKnown { return }
        let now = stamp.map { "its ETag is \"\($0)\" now" } ?? "it does not exist"
        throw NodeError(
            .preconditionFailed, "key \(key.shown) does not meet the condition: \(now); read it and try again")
    }
}
