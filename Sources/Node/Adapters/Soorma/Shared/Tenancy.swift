import Engine
import Kit

/// The tenant and user that a request is for: the headers `X-Tenant-ID` and `X-User-ID` of Soorma's SDKs. The
/// caller needs a grant for them (`need`).
package struct Tenancy: Hashable, Sendable {
    package let tenant: String
    package let user: String

    /// The tenant of requests that name none.
    package static let defaultTenant = "00000000-0000-0000-0000-000000000000"
    /// The user of requests that name none.
    package static let defaultUser = "00000000-0000-0000-0000-000000000001"

    package init(tenant: String? = nil, user: String? = nil) {
        self.tenant = tenant ?? Self.defaultTenant
        self.user = user ?? Self.defaultUser
    }

    package init(_ head: RequestHead) { self.init(tenant: head.tenant, user: head.user) }

    /// What it takes to read or write what is kept for the user, `memory TENANT.USER`; or for the whole tenant, whose users share
    /// the names of plans and sessions. Dots in the names are written `%2E`.
    package func need(writes: Bool, wholeTenant: Bool) -> Need {
        let tenant = Grant.segment(tenant)
        if wholeTenant { return .all(writes ? .write : .read, .memory, "\(tenant).>") }
        let name = "\(tenant).\(Grant.segment(user))"
        return writes ? .write(.memory, name) : .read(.memory, name)
    }

    /// The agent to which an id belongs: SDKs call each of their processes `NAME-` and 8 digits.
    package static func agent(of id: String) -> String {
        let end = id.utf8.suffix(9)
        let isProcess =
            end.count == 9 && end.first == UInt8(ascii: "-")
            && end.dropFirst().allSatisfy { (0x30...0x39).contains($0) || (0x61...0x66).contains($0) }
        return isProcess ? String(id.dropLast(9)) : id
    }

    // MARK: - Keys of documents

    /// Joins parts to the key of a document. Slashes in them are escaped, so that different parts never give the same
    /// key.
    package static func key(_ parts: String...) -> [UInt8] {
        var key: [UInt8] = []
        for (i, part) in parts.enumerated() {
            if i > 0 { key.append(UInt8(ascii: "/")) }
            for byte in part.utf8 {
                switch byte {
                case UInt8(ascii: "/"): key += "%2F".utf8
                case UInt8(ascii: "%"): key += "%25".utf8
                default: key.append(byte)
                }
            }
        }
        return key
    }

    /// The key of another document, of the same tenant as `other`.
    package static func key(_ id: String, besides other: [UInt8]) -> [UInt8] {
        other.prefix { $0 != UInt8(ascii: "/") } + [UInt8(ascii: "/")] + key(id)
    }

    /// Takes the key of a document apart.
    package static func parts(_ key: [UInt8]) -> [String] {
        key.split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).map { part in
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
            return String(decoding: plain, as: UTF8.self)
        }
    }
}
