import JSON

/// A token as `GET /api/access/tokens` lists it.
struct ListedToken {
    let json: JSONValue

    init(_ json: JSONValue) { self.json = json }

    var id: String { json["id"]?.plain ?? "" }
    var isRevoked: Bool { json["revoked_at"] != nil }
    /// The earliest expiry in its chain.
    var expiry: JSONValue? { json["ancestor_expires_at"] ?? json["expires_at"] }
    /// The id of its parent, if that is a token.
    var parentID: String? { json["parent"]?["type"]?.string == "token" ? json["parent"]?["id"]?.string : nil }

    var parentText: String {
        guard let parent = json["parent"] else { return "from 0.3.0" }
        let name = parentID.map(qualified) ?? (parent["id"] ?? parent["subject"])?.plain
        return [parent["type"]?.plain, name].compactMap { $0 }.joined(separator: " ")
    }

    /// An id as `--keep` takes it: `TENANT.ID` in a list that spans tenants.
    func qualified(_ id: String) -> String { json["tenant"]?.string.map { "\($0).\(id)" } ?? id }

    static func table(_ tokens: [ListedToken]) -> String {
        let rows = tokens.map { token in
            JSONValue.members(["token": token.json, "parent": .string(token.parentText), "expiry": token.expiry])
        }
        return tableText(
            rows,
            [
                "ID": "token.id", "NAME": "token.subject", "PARENT": "parent", "ROLES": "token.roles",
                "GRANTS": "token.grants", "EXPIRES": "expiry", "REVOKED": "token.revoked_at",
            ])
    }

    static func descendants(of id: String, among tokens: [ListedToken]) -> [ListedToken] {
        var children = Dictionary(grouping: tokens, by: \.parentID)
        var (pending, found) = ([id], [ListedToken]())
        while let parent = pending.popLast() {
            let next = children.removeValue(forKey: parent) ?? []
            found += next
            pending += next.map(\.id)
        }
        return found
    }
}
