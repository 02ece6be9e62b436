import CRDT
import ModelAPI
import Transport

/// The credentials that a node has recently accepted from the gateway's clients.
///
/// A gateway cannot verify a token. It uses this cache only to decide whose bodies it buffers, and to whom it charges
/// them. The node authorizes every call.
struct AcceptedKeys {
    private static let lifetimeMicroseconds: UInt64 = 60_000_000

    /// By token, which is empty for a local client without one.
    private var entries = Cache<String, (account: ClientAccount, expiry: UInt64)>(maximumCount: 1_024)

    mutating func account(of key: ModelKey, now: UInt64) -> ClientAccount? {
        entries[key.token ?? ""].flatMap { $0.expiry > now ? $0.account : nil }
    }

    /// Records a node's response to a request with this key.
    mutating func note(_ key: ModelKey, status: Int, _ account: ClientAccount?, now: UInt64) {
        if status == 200, let account { entries[key.token ?? ""] = (account, now + Self.lifetimeMicroseconds) }
        if status == 401 { entries[key.token ?? ""] = nil }
    }
}

extension ClientAccount {
    /// The account that a node names in a response, as `TENANT/OWNER`. All tokens of a caller have the same one.
    convenience init?(in headers: [(name: String, value: String)]) {
        let value = headers.first { $0.name == "hypha-account" }?.value ?? ""
        let parts = value.split(separator: "/", maxSplits: 1, omittingEmptySubsequences: false)
        guard parts.count == 2 else { return nil }
        self.init(parts[1].isEmpty ? .operator : .caller, tenant: String(parts[0]), name: String(parts[1]))
    }
}
