import CLISupport
import JSON

/// The value of `--set`: one field of a merge patch (RFC 7396).
struct ManifestChange {
    private static let lists = ["capabilities", "available_resources", "current_activities", "room_participation"]
    private static let texts = ["status", "description", "agent_type"]

    let field: String
    /// The member of an object, as in `metadata.team`.
    private let key: String?
    private let value: JSONValue

    init(_ text: String) throws(BadValue) {
        let sides = text.split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false).map { String($0) }
        let path = sides[0].split(separator: ".", maxSplits: 1).map { String($0) }
        guard sides.count == 2, let field = path.first else {
            throw BadValue(expected: "FIELD=VALUE, as in status=away")
        }
        let known = Self.texts + Self.lists + ["price", "cluster_concurrency", "public_profile", "metadata"]
        guard known.contains(field) else {
            throw BadValue(expected: "one of the fields \(known.joined(separator: ", "))")
        }
        (self.field, key) = (field, path.dropFirst().first)
        let json = try? JSONValue(Array(sides[1].utf8))
        value =
            if sides[1].isEmpty {
                .null
            } else if Self.lists.contains(field), json?.elements == nil {
                .texts(sides[1].split(separator: ",").map(trimmed))
            } else {
                (Self.texts.contains(field) ? nil : json) ?? .string(sides[1])
            }
    }

    func added(to patch: JSONValue) -> JSONValue {
        let member = key.map { (patch[field] ?? [:]).overwritten(by: .object([($0, value)])) } ?? value
        return patch.overwritten(by: .object([(field, member)]))
    }
}
