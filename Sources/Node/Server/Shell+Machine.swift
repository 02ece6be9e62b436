import CLISupport
import Engine
import Gossip
import NodeCore
import Transport

/// The facts about the machine that can change while a node runs, as of the last check.
struct MachineFacts {
    /// The interval between checks, in microseconds.
    static let interval: UInt64 = 1_000_000

    /// When the next check is due, in microseconds of the event loop's clock.
    var due: UInt64 = 0
    /// The addresses of the network interfaces, with port 0.
    private(set) var addresses = Self.currentAddresses() ?? []
    /// The system time minus the monotonic clock, in milliseconds.
    private var timeOffsetMs = Self.currentTimeOffsetMs()
    /// The flags that name one of the addresses which the machine had at the start.
    private let fixed: [(flag: String, address: Address)]

    init(_ options: ServeCommand) {
        let flags = [
            ("--gossip", [options.gossip]), ("--advertise", options.advertise.map { [$0] } ?? []),
            ("--http", options.http), ("--nats", options.nats), ("--channels", options.channels),
        ]
        fixed = flags.flatMap { [addresses] flag, places in
            let named = places.compactMap { try? $0.resolve().first }.map { Address($0) }
            return addresses.filter { named.contains(where: $0.hasHost) }.map { (flag, $0) }
        }
    }

    /// Reads the addresses again. Returns those that are gone; nil if nothing has changed.
    mutating func updateAddresses() -> [Address]? {
        guard let current = Self.currentAddresses(), current != addresses else { return nil }
        return exchange(&addresses, with: current).subtracting(current).sorted()
    }

    /// Reads the system time again, and returns whether it was set.
    mutating func updateTime() -> Bool {
        let offsetMs = Self.currentTimeOffsetMs()
        // The two clocks are not read at the same instant, and the process may be suspended between them.
        guard abs(offsetMs - timeOffsetMs) > 250 else { return false }
        timeOffsetMs = offsetMs
        return true
    }

    /// A node cannot follow the move of an address that its operator has chosen.
    var warning: HealthWarning? {
        fixed.first { !addresses.contains($0.address) }.map { flag, address in
            HealthWarning(
                .addressLost,
                "this machine no longer has the address \(address.host) of \(flag); give it back, or restart the node "
                    + "with the new one. A node that listens on 0.0.0.0 without --advertise follows its machine")
        }
    }

    private static func currentAddresses() -> Set<Address>? {
        NetworkInterface.read(includingIPv6: true).map { Set($0.map { Address($0.address) }) }
    }

    private static func currentTimeOffsetMs() -> Int64 {
        Int64(WallClock.milliseconds()) - Int64(MonotonicClock.now() / 1_000)
    }
}

extension Shell {
    /// Passes changes of the machine to the cores. The disk threads check the data directories, because that can block.
    func checkMachine() {
        machine.due = loop.now + MachineFacts.interval
        for instance in instances { instance.store?.checkDirectory() }
        moveSessionsIfNeeded()
        if let lost = machine.updateAddresses() { followNetwork(lost: lost) }
        if machine.updateTime() {
            for instance in instances { feed(.systemTime(wallMs: wallMsOfTurn), to: instance) }
            // The certificate may not be valid at the new time.
            renewCertificate()
        }
    }

    /// Drops all WebSockets and streams while the disk keeps events from them, so that their clients resume at another node.
    /// The core cannot do that, because even its `Effect.close` would wait for the disk.
    private func moveSessionsIfNeeded() {
        clients.deliveryProblem = instances.lazy.compactMap { $0.core.engine.deliveryProblem }.first
        guard clients.deliveryProblem != nil else { return }
        for session in instances.flatMap({ $0.core.engine.sessions.ids }) {
            clients.perform(.close(session, code: 1_006, reason: ""), RawSpan())
        }
    }

    private func followNetwork(lost: [Address]) {
        if settings.searchesNetwork {
            datagrams.join(SocketAddress(Address.multicastGroup(port: datagrams.address.port)))
        }
        for instance in instances { feed(.networkChanged(lost: lost), to: instance) }
        for link in links.traffic.map(\.id) {
            guard let (local, remote) = links.addresses(of: link) else { continue }
            if lost.contains(where: Address(local).hasHost) {
                // TCP would take minutes to notice that the link is dead.
                links.hangUp(link, flush: false)
            } else {
                feed(.reached(at: Address(local), from: Address(remote)), to: tenants[link])
            }
        }
    }

    /// The wall time at the start of this event loop iteration. A core derives all later wall times from it and
    /// `loop.now`, so both must describe the same moment.
    var wallMsOfTurn: UInt64 { WallClock.milliseconds() - (MonotonicClock.now() - loop.now) / 1_000 }
}
