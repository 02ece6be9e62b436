import CRDT
import CLISupport
import Engine
import JSON
import Transport

/// Counts invalid credentials by source host. A host with too many failures is refused without a check. Credentials
/// that were accepted before keep working, so other clients on that host cannot lock their owners out. Loopback is not
/// counted, because many agents share that address. The clients of a local proxy count under their own addresses.
struct FailedCredentials {
    private static let maximumPerMinute = 10
    private static let maximumRemembered = 4_096
    private static let minute: UInt64 = 60_000_000

    private var counts = Cache<SocketAddress, (since: UInt64, count: Int)>(maximumCount: maximumRemembered)
    /// The credentials that the core has accepted.
    private var accepted = Cache<Credential.Identity, Void>(maximumCount: maximumRemembered)
    /// The credentials of requests that have no response yet.
    private var asked: [ConnectionID: (identity: Credential.Identity, host: SocketAddress?)] = [:]

    /// Refuses a host that has failed too often. `now` is in microseconds.
    mutating func check(
        _ identity: Credential.Identity, of connection: ConnectionID, from host: SocketAddress?, at now: UInt64
    ) throws(Refusal) {
        guard accepted[identity] == nil else { return }
        if let host, let known = counts[host], now < known.since + Self.minute, known.count >= Self.maximumPerMinute {
            let seconds = (known.since + Self.minute - now) / 1_000_000 + 1
            let message =
                "too many invalid tokens came from \(HostPort("\(host)")?.host ?? "there"); retry in \(seconds) s"
            throw Refusal(error: NodeError(.rateLimited, message), header: ("Retry-After", "\(seconds)"))
        }
        asked[connection] = (identity, host)
    }

    /// Records the request's credential as accepted, or as a failure if the status is 401.
    mutating func answered(_ connection: ConnectionID, status: UInt16, at now: UInt64) {
        guard !asked.isEmpty, let (identity, host) = asked.removeValue(forKey: connection) else { return }
        if status == 401 { return note(host, at: now) }
        accepted[identity] = ()
    }

    /// Counts an invalid credential from a host.
    mutating func note(_ host: SocketAddress?, at now: UInt64) {
        guard let host, !host.isLoopback else { return }
        let current = counts[host].flatMap { now < $0.since + Self.minute ? $0 : nil } ?? (since: now, count: 0)
        counts[host] = (current.since, current.count + 1)
    }

    mutating func abandoned(_ connection: ConnectionID) { asked[connection] = nil }
}
