import CRDT
import ModelAPI
import Transport

/// The credentials that a node has recently accepted from the gateway's clients.
///
/// A gateway cannot verify a token. It uses this cache only to decide whose bodies it buffers, and to whom it charges
/// them. The node authorizes every call.
struct AcceptedKeys {
    private static let lifetimeMicroseconds: UInt64 = 60_000_000

    /// By token, which is empty for a local client without one: when the entry expires.
    private var expiries = Cache<String, UInt64>(maximumCount: 1_024)

    mutating func contains(_ key: ModelKey, now: UInt64) -> Bool { expiries[key.token ?? ""] ?? 0 > now }

    /// Records the status with which a node has responded to a request with this key.
    mutating func note(_ key: ModelKey, status: Int, now: UInt64) {
        if status == 200 { expiries[key.token ?? ""] = now + Self.lifetimeMicroseconds }
        if status == 401 { expiries[key.token ?? ""] = nil }
    }
}

extension ClientAccount {
    /// The account of an accepted key. The gateway does not know a token's subject, so each token has its own.
    init(_ key: ModelKey) {
        let token = key.token ?? ""
        // The format is `hyt_[TENANT.]ID_SECRET`. The end of any token can be spelt in several ways.
        let id = token.hasPrefix("hyt_") ? token.dropFirst(4).prefix { $0 != "_" } : token.dropLast(4)
        let tenant = token.hasPrefix("hyt_") ? id.split(separator: ".").dropLast().first : nil
        self.init(token.hasPrefix("hyo_") ? .operator : .caller, tenant: String(tenant ?? ""), name: String(id))
    }
}
