import Engine
import JSON

/// The tenant and user of a request. Inline it in the input of a route. The handler must check the caller's grant for
/// them with `need`.
package struct Tenancy: JSONRecord, Hashable {
    private var tenantHeader: Name = "", userHeader: Name = "", userParameter: Name = ""

    /// The tenant of requests that name none.
    package static let defaultTenant: Name = "00000000-0000-0000-0000-000000000000"
    /// The user of requests that name none.
    package static let defaultUser: Name = "00000000-0000-0000-0000-000000000001"

    package static let fields: [JSONField<Self>] = [
        .field("X-Tenant-ID", \.tenantHeader, id, "By default the token's tenant, or `\(defaultTenant)`.").inHeader
            .inputOnly,
        .field("X-User-ID", \.userHeader, id, "By default the token's user, or `\(defaultUser)`.").inHeader.inputOnly,
        .field("user_id", \.userParameter, id, "The user, if there is no `X-User-ID`.").inQuery.inputOnly,
    ]

    private static let id = JSONType<Name>.name(bytes: 0...256)

    package init() {}

    package init(tenant: Name? = nil, user: Name? = nil) { (tenantHeader, userHeader) = (tenant ?? "", user ?? "") }

    /// Fills in the tenant and user of the caller's token where the request names none. SDKs send only the token.
    package mutating func addDefaults(_ tx: borrowing Transaction) throws(NodeError) {
        let scope = try TenantScope(tx)
        if tenantHeader.isEmpty { tenantHeader = scope.tenant ?? "" }
        if userHeader.isEmpty, userParameter.isEmpty { userHeader = scope.user ?? "" }
    }

    package var tenant: Name { tenantHeader.isEmpty ? Self.defaultTenant : tenantHeader }
    package var user: Name { [userHeader, userParameter].first { !$0.isEmpty } ?? Self.defaultUser }

    /// The grant for the user's data, `memory TENANT.USER`, or for the whole tenant's, since plans and sessions are
    /// shared by all its users. Dots in the names are escaped as `%2E`.
    package func need(writes: Bool, wholeTenant: Bool) -> Need {
        let tenant = Grant.segment(tenant.text)
        if wholeTenant { return .all(writes ? .write : .read, .memory, "\(tenant).>") }
        let name: Name = "\(tenant).\(Grant.segment(user.text))"
        return writes ? .write(.memory, name) : .read(.memory, name)
    }

    /// The agent that an id belongs to. SDKs name each process `NAME-` followed by 8 hexadecimal digits.
    package static func agent(of id: Name) -> Name {
        let end = id.text.utf8.suffix(9)
        let isProcess =
            end.count == 9 && end.first == UInt8(ascii: "-")
            && end.dropFirst().allSatisfy { (0x30...0x39).contains($0) || (0x61...0x66).contains($0) }
        return isProcess ? Name(bytes: id.text.utf8.dropLast(9)) : id
    }

    // MARK: - Keys of documents

    /// Joins parts into a document key. `/` and `%` are escaped, so different parts never produce the same key.
    package static func key(_ parts: Name...) -> Name {
        var key: [UInt8] = []
        for (i, part) in parts.enumerated() {
            if i > 0 { key.append(UInt8(ascii: "/")) }
            for byte in part.text.utf8 {
                switch byte {
                case UInt8(ascii: "/"): key += "%2F".utf8
                case UInt8(ascii: "%"): key += "%25".utf8
                default: key.append(byte)
                }
            }
        }
        return Name(bytes: key)
    }

    /// The key for `id` in the same tenant as the key `other`.
    package static func key(_ id: Name, besides other: Name) -> Name { "\(tenantKey(of: other))/\(key(id))" }

    /// The first part of a key, still escaped.
    package static func tenantKey(of key: Name) -> Name {
        Name(bytes: key.text.utf8.prefix { $0 != UInt8(ascii: "/") })
    }

    /// Splits a document key into its unescaped parts.
    package static func parts(_ key: Name) -> [Name] {
        key.bytes.split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).map { part in
            guard part.contains(UInt8(ascii: "%")) else { return Name(bytes: part) }
            var plain: [UInt8] = []
            var at = part.startIndex
            while at < part.endIndex {
                if part[at] == UInt8(ascii: "%"), at + 2 < part.endIndex {
                    plain.append(part[at + 2] == UInt8(ascii: "F") ? UInt8(ascii: "/") : UInt8(ascii: "%"))
                    at += 3
                } else {
                    plain.append(part[at])
                    at += 1
                }
            }
            return Name(bytes: plain)
        }
    }
}
