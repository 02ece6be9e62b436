/// Renders docs/internals/cost.md. The page depends only on the measured rows, so the same seed gives the same page.
struct CostPage {
    let rows: [CostCommand.Row]
    let command: CostCommand

    /// The header sizes in bytes: IPv4 and UDP for a datagram, and IPv4 and TCP with timestamps for a segment.
    private static let datagramHeader = 28
    private static let segmentHeader = 52
    /// The idle time before a TCP keep-alive probe, in seconds (`LinkSettings.keepAliveSeconds`).
    private static let keepIdle = 1_800.0

    var text: String {
        var parts = [head]
        let idle = rows.compactMap { if case .idle(let row) = $0 { row } else { nil } }
        let deaths = rows.compactMap { if case .deaths(let row) = $0 { row } else { nil } }
        let loss = rows.compactMap { if case .loss(let row) = $0 { row } else { nil } }
        let heal = rows.compactMap { if case .heal(let row) = $0 { row } else { nil } }
        let repair = rows.compactMap { if case .repair(let row) = $0 { row } else { nil } }
        if !idle.isEmpty { parts.append(section(idle)) }
        if !deaths.isEmpty { parts.append(section(deaths)) }
        if !loss.isEmpty { parts.append(section(loss)) }
        if !heal.isEmpty { parts.append(section(heal)) }
        if !repair.isEmpty { parts.append(section(repair)) }
        return parts.joined(separator: "\n")
    }

    private var head: String {
        """
        # Cluster traffic and failure detection times

        These tables show how much a cluster sends, how fast it detects a failure, and how fast it recovers. The command
        `swift run -c release simulate cost\(command.hours == 24 ? "" : " --hours \(command.hours)") --write docs/internals/cost.md`
        generates this page.

        Every simulated node runs the production gossip layer (`Gossip.Cluster`) with the LAN profile. The virtual network has
        a latency of 0.3 to 0.4 ms and one 1 Gbit/s interface per machine, and the seed is \(command.seed). Links deliver whole
        messages in order, and a lost segment delays them by at least 200 ms. TCP slow start, CPU time and the kernel's own
        segments are not simulated.

        """
    }

    // MARK: Idle

    private func section(_ rows: [CostMeasure.Idle]) -> String {
        let lines = rows.map { row in
            let seconds = Double(row.seconds * row.peers)
            let datagrams = Double(row.datagrams) / seconds
            let bytes = Double(row.datagramBytes) / seconds
            let keepAlives = 2 * Double(row.links) / Double(row.peers) / Self.keepIdle
            return line([
                "\(row.peers)", fixed(datagrams, 2), fixed(bytes, 0),
                fixed(bytes + datagrams * Double(Self.datagramHeader), 0), fixed(Double(row.frameBytes) / seconds, 1),
                fixed(keepAlives, 3), fixed(keepAlives * Double(Self.segmentHeader), 1), "\(row.falseDeaths)",
            ])
        }
        return """
            ## Idle

            The traffic per node and second of an idle cluster, measured over \(rows[0].seconds) s. TCP keep-alive is calculated, not
            simulated: each end of an idle link sends one probe and one reply every \(fixed(Self.keepIdle / 60, 0)) min, of \(Self.segmentHeader) bytes each.

            \(line(["peers", "datagrams/s", "bytes/s", "with IP and UDP headers", "link bytes/s", "keep-alive segments/s", "keep-alive bytes/s", "false deaths"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **The number of datagrams does not grow with the cluster.** On average, each node sends one probe and one ack
              per second.
            - **Their size does not grow either.** They carry only hashes of the member table and of the version vector, plus
              any recent membership changes.
            - **Links are silent** until a node writes an entry.
            - **TCP keep-alive grows with the number of links**, but 99 links cost less than a twentieth of the probe traffic.

            """
    }

    // MARK: Deaths

    private func section(_ rows: [CostMeasure.Deaths]) -> String {
        let lines = rows.map { row in
            line([
                "\(row.peers)", "\(row.lastMs.count + row.unnoticed)", seconds(share(0.5, row.firstMs)),
                seconds(share(0.5, row.lastMs)), seconds(share(0.99, row.lastMs)), seconds(row.lastMs.last ?? 0),
                "\(row.unnoticed)", "\(row.falseDeaths)",
            ])
        }
        return """
            ## Failure detection

            The seconds from the loss of a machine until the first survivor, and until every survivor, has declared it dead.
            One node is killed at a time, and it restarts without state once all survivors have detected its death.

            \(line(["peers", "kills", "first, median", "all, median", "all, p99", "all, longest", "undetected in 120 s", "false deaths"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **The detection time grows with the logarithm of the cluster size.** The first probe of the dead node takes up
              to 1 s to be sent and 1 s to fail. The suspicion then lasts 4 s × max(1, log₁₀ n) if three other nodes confirm
              it, which is 8 s for 100 nodes.
            - **The longest times come from the random probe order.** About one node per second probes the dead one. If fewer
              than three confirm the suspicion in time, it lasts up to twice as long.
            - **The news spreads quickly.** Each informed node gossips to three others every 200 ms.

            """
    }

    // MARK: Loss

    private func section(_ rows: [CostMeasure.Loss]) -> String {
        let lines = rows.map { row in
            let days = Double(row.simulatedMs) / 86_400_000
            return line([
                "\(row.peers)", "\(fixed(row.lossRate * 100, 0)) %", fixed(days * 24, 0), "\(row.falseDeaths)",
                fixed(Double(row.falseDeaths) / days, 1), fixed(Double(row.suspicions) / days, 1),
                fixed(Double(row.refutations) / days, 1),
                fixed(Double(row.datagrams) / Double(row.peers) / (days * 86_400), 2),
            ])
        }
        return """
            ## Packet loss

            No node dies, but the network drops the given fraction of datagrams and TCP segments. Lost segments are
            retransmitted. A false death occurs when a running node is declared dead.

            \(line(["peers", "loss", "hours", "false deaths", "per day", "suspicions per day", "refutations per day", "datagrams/s per peer"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **Suspicions increase with the cluster size, and steeply with the loss rate.** A suspicion requires that a direct
              probe, three indirect probes and a probe over the link all fail. A cluster of three has only one indirect probe.
            - **A false death requires further losses.** The suspicion or all of its refutations must be lost until it times out.

            """
    }

    // MARK: Healing

    private func section(_ rows: [CostMeasure.Heal]) -> String {
        let lines = rows.map { row in
            line([
                "\(row.peers)", "\(row.writers)", "\(row.convergedMs.count)", seconds(share(0.5, row.convergedMs)),
                seconds(row.convergedMs.last ?? 0), seconds(row.unanimousMs.last ?? 0),
                fixed(Double(row.factBytes) / Double(2 * row.entries * row.convergedMs.count), 0),
                fixed(Double(row.frameBytes) / Double(max(1, row.wantedBytes)), 2),
            ])
        }
        return """
            ## A partition of 60 s

            The cluster is split into halves for 60 s, and up to ten nodes in each half write \(rows[0].entries) entries of 100 bytes.
            The table shows the seconds from the heal until every node has all entries, and until every node sees all others
            as alive. The last column is the ratio of the bytes sent to the bytes of the missing entries.

            \(line(["peers", "writers", "cuts", "converged, median", "longest", "all alive, longest", "bytes per entry", "sent / needed"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **Larger clusters reconnect sooner.** Each node contacts up to 32 dead members every 2 s, and gossip spreads the
              first response to all nodes.
            - **The transfer is limited by one network interface.** Each node requests all of its missing entries from one peer.
            - **The overhead grows with the cluster size.** Each new link carries the member table in both directions.
            - **Entries grow with the number of writers.** An entry records its writer's read position in each log that has
              changed since the writer's previous entry, in about ten bytes per log.

            """
    }

    // MARK: Repair

    private func section(_ rows: [CostMeasure.Repair]) -> String {
        let lines = rows.map { row in
            line([
                "\(row.missing)", "\(row.entries)", row.convergedMs.map(seconds) ?? "never", "\(row.ownBytes)",
                "\(row.factFrameBytes - row.ownBytes)", "\(row.frameBytes - row.factFrameBytes)",
                fixed(Double(row.frameBytes) / Double(row.missing), 0),
            ])
        }
        return """
            ## Repair

            Two of three nodes write. The third is partitioned for a minute and misses the last k of n entries. The table shows
            the bytes on all links from the heal until 5 s after the third node has caught up.

            \(line(["k", "n", "seconds", "entry bytes", "framing bytes", "other bytes", "bytes per missing entry"]))
            \(rule(7))
            \(lines.joined(separator: "\n"))

            - **The cost of a repair depends on the missing entries, not on the size of the log.** Framing adds a few bytes per
              entry. The rest (two handshakes, two member tables, a request and its confirmation) grows with the number of logs
              and members.

            """
    }

    // MARK: Numbers

    private func line(_ cells: [String]) -> String { "| " + cells.joined(separator: " | ") + " |" }
    private func rule(_ count: Int) -> String { "|" + String(repeating: "---:|", count: count) }

    private func seconds(_ milliseconds: UInt64) -> String { fixed(Double(milliseconds) / 1_000, 2) }

    /// The quantile `share` of sorted values, by the nearest-rank method.
    private func share(_ share: Double, _ sorted: [UInt64]) -> UInt64 {
        guard !sorted.isEmpty else { return 0 }
        return sorted[max(0, min(sorted.count - 1, Int((share * Double(sorted.count)).rounded(.up)) - 1))]
    }

    /// Formats a number with a fixed number of decimals.
    private func fixed(_ value: Double, _ decimals: Int) -> String {
        var scale = 1.0
        for _ in 0..<decimals { scale *= 10 }
        let number = Int((value * scale).rounded())
        guard decimals > 0 else { return "\(number)" }
        let digits = String(number)
        let padded = String(repeating: "0", count: max(0, decimals + 1 - digits.utf8.count)) + digits
        return "\(padded.dropLast(decimals)).\(padded.suffix(decimals))"
    }
}
