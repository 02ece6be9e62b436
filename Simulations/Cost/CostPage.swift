/// The page of the cost table, in Markdown: made of the rows alone, so that the same seed writes the same page.
struct CostPage {
    let rows: [CostCommand.Row]
    let command: CostCommand

    /// What IPv4 and UDP add to a datagram, and IPv4 and TCP with time stamps to a segment, in bytes.
    private static let datagramHeader = 28
    private static let segmentHeader = 52
    /// How long a link is silent before the shell's kernel asks (`LinkSettings.keepAliveSeconds`), in seconds.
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
        let spread = rows.compactMap { if case .spread(let row) = $0 { row } else { nil } }
        if !spread.isEmpty { parts.append(section(spread)) }
        return parts.joined(separator: "\n")
    }

    private var head: String {
        """
        # What a cluster costs

        The simulator has measured how much clusters of 3 to 1,000 nodes send and how fast they notice a failure. This command
        writes this page, in half an hour on two cores:

            swift run -c release simulate cost\(command.hours == 24 ? "" : " --hours \(command.hours)") --write docs/internals/cost.md

        `simulate cost --soak` simulates 24 hours. Every node runs the production code (`Gossip.Cluster`, LAN profile) on a
        virtual network: 0.3 to 0.4 ms between machines, one card of 1 Gbit/s each, seed \(command.seed). Links deliver messages whole
        and in order, at least 200 ms later if a segment is lost. Slow start, processor time and the kernel's own segments are
        not simulated.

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

            What each node sends per second while nothing happens, over \(rows[0].seconds) s. The keep-alive of the kernel is computed and not
            simulated: each end of an idle link asks every \(fixed(Self.keepIdle / 60, 0)) min and answers as often, with \(Self.segmentHeader) bytes a segment.

            \(line(["peers", "datagrams/s", "bytes/s", "with IP and UDP headers", "link bytes/s", "keep-alive segments/s", "their bytes/s", "false deaths"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **The number of datagrams does not grow with the cluster.** Each node probes one other per second and answers one
              probe per second on average.
            - **Their size does not grow either.** They carry hashes of the member table and of the version vector, not the table
              or the vector, and news about members only while there is some.
            - **Links are silent** unless somebody writes an entry.
            - **The kernel's keep-alive grows with the number of links**, but 99 links cost less than a twentieth of the probes.

            """
    }

    // MARK: Large clusters

    private func section(_ rows: [CostMeasure.Spread]) -> String {
        let lines = rows.map { row in
            line([
                "\(row.peers)", fixed(row.links, 1), fixed(row.idleBytes, 0), "\(share(0.5, row.hops))",
                "\(share(0.99, row.hops))", "\(row.hops.last ?? 0)", "\(share(0.5, row.delaysMs))",
                "\(share(0.99, row.delaysMs))", fixed(row.copies, 2), "\(row.missing)",
                row.healedMs.map { seconds($0) } ?? "not in 120 s",
            ])
        }
        return """
            ## Large clusters

            Ten nodes write 200 entries of 100 bytes in 20 s, with 1 % loss. Then three of ten nodes die at once, while the same ten
            go on writing ten entries a second. Up to 1,000 peers join one by one; more begin as members who know each other, without links.

            \(line(["peers", "links per node", "idle bytes/s", "hops, median", "hops, p99", "most hops", "ms, median", "ms, p99", "copies per node", "missing", "s until all is read within 2 s after the deaths"]))
            \(rule(11))
            \(lines.joined(separator: "\n"))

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
            ## A death

            Seconds from the loss of a machine until the first survivor and until every survivor has found it dead. One node dies
            at a time and comes back empty when all know.

            \(line(["peers", "kills", "first, median", "all, median", "all, p99", "all, longest", "unnoticed in 120 s", "false deaths"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **The time grows with the logarithm of the size.** It takes up to 1 s until a probe meets the dead node, 1 s until
              the probe has failed, and then a suspicion of 4 s × max(1, log₁₀ n) if three others confirm it: 8 s with 100 nodes.
            - **The longest times are chance.** About one node per second probes the dead one. If fewer than three confirm the
              suspicion in time, it lasts up to twice as long.
            - **News reaches all survivors quickly.** Each node that knows tells three others every 200 ms.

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
            ## Loss

            No node dies, but the network loses the given share of datagrams and of the segments of links, which come later then.
            A false death is a living node that another one has found dead.

            \(line(["peers", "loss", "hours", "false deaths", "per day", "suspicions per day", "refutations per day", "datagrams/s per peer"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **Suspicions grow with the size and steeply with the loss.** For one of them, a probe or its answer is lost, three
              other nodes get no answer, and neither does the link. In a cluster of three there is only one other node to ask.
            - **A false death needs more.** The suspicion, or every contradiction, has to be lost until the suspicion ends.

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

            The network splits the cluster in halves for 60 s, and up to ten nodes of each half write \(rows[0].entries) entries of 100 bytes.
            The table shows the seconds from the end of the cut until every node has all entries, and until every node sees all
            others alive, and how many bytes were sent for each byte that was needed.

            \(line(["peers", "writers", "cuts", "converged, median", "longest", "all alive, longest", "bytes per entry", "sent / needed"]))
            \(rule(8))
            \(lines.joined(separator: "\n"))

            - **Larger clusters find each other sooner.** Each node contacts up to 32 dead ones every 2 s, and the first answer is
              news for all.
            - **The transfer takes as long as the entries take on one card.** Each node asks one other for everything it lacks.
            - **The overhead grows with the size.** Each new link carries the table of members both ways.
            - **Entries grow with the number of writers.** An entry names how far its author had read each log that has changed
              since the author's last one, in about ten bytes for each.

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

            Of three nodes, two write, and the third is cut off for a minute and misses the last k of n entries. The table shows
            the bytes on all links until 5 s after it has them.

            \(line(["k", "n", "seconds", "the entries themselves", "their framing", "everything else", "bytes per missing entry"]))
            \(rule(7))
            \(lines.joined(separator: "\n"))

            - **A repair costs what is missing, not what is there.** Framing takes a few bytes for each entry. Everything else (two
              handshakes, two tables of members, a request and its confirmation) grows with the number of logs and members.

            """
    }

    // MARK: Numbers

    private func line(_ cells: [String]) -> String { "| " + cells.joined(separator: " | ") + " |" }
    private func rule(_ count: Int) -> String { "|" + String(repeating: "---:|", count: count) }

    private func seconds(_ milliseconds: UInt64) -> String { fixed(Double(milliseconds) / 1_000, 2) }

    /// The value that so large a share of the sorted values does not exceed.
    private func share(_ share: Double, _ sorted: [UInt64]) -> UInt64 {
        guard !sorted.isEmpty else { return 0 }
        return sorted[max(0, min(sorted.count - 1, Int((share * Double(sorted.count)).rounded(.up)) - 1))]
    }

    /// A number with so many decimals.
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
