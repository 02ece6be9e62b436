import Client
import Engine
import Transport

/// Counts false credentials by the host that they come from. Who guesses is soon not looked at any more, and who has once been accepted
/// goes on: its neighbours cannot lock it out. The node's own machine is not counted: many agents share that address.
struct FailedProofs {
    private static let mostInAMinute = 10
    private static let mostRemembered = 4_096
    private static let minute: UInt64 = 60_000_000

    private var counts: [SocketAddress: (since: UInt64, count: Int)] = [:]
    /// What the core has accepted.
    private var accepted: Set<Credential> = []
    /// What requests have brought that wait for their answers.
    private var asked: [ConnectionID: Credential] = [:]

    /// Refuses a host that has failed too often. `now` is in microseconds.
    mutating func check(
        _ credential: Credential, of connection: ConnectionID, from host: SocketAddress?, at now: UInt64
    ) throws(Refusal) {
        guard !accepted.contains(credential) else { return }
        if let host, let known = counts[host], now < known.since + Self.minute, known.count >= Self.mostInAMinute {
            let seconds = (known.since + Self.minute - now) / 1_000_000 + 1
            throw Refusal(
                status: 429,
                message:
                    "too many false tokens came from \(HostPort("\(host)")?.host ?? "there"); retry in \(seconds) s",
                header: ("Retry-After", "\(seconds)"))
        }
        asked[connection] = credential
    }

    /// A request was answered.
    mutating func answered(
        _ connection: ConnectionID, status: UInt16, from host: @autoclosure () -> SocketAddress?, at now: UInt64
    ) {
        guard !asked.isEmpty, let credential = asked.removeValue(forKey: connection) else { return }
        if status == 401 { return note(host(), at: now) }
        if accepted.count >= Self.mostRemembered { accepted.removeAll() }
        accepted.insert(credential)
    }

    /// Somebody brought something false.
    mutating func note(_ host: SocketAddress?, at now: UInt64) {
        guard let host, !host.isLoopback else { return }
        if counts.count >= Self.mostRemembered { counts.removeAll() }
        let known = counts[host]
        let isOver = known.map { now >= $0.since + Self.minute } ?? true
        counts[host] = isOver ? (now, 1) : (known!.since, known!.count + 1)
    }

    mutating func abandoned(_ connection: ConnectionID) { asked[connection] = nil }
}
