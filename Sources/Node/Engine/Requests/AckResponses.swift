import CRDT
import Gossip
import JSON

/// The reason for responding before a write has reached its level.
enum AckRelease {
    case timeout
    case leaving
    case renamed
    case logFull
}

/// The responses to writes that have waited for their acknowledgement level.
enum AckResponses {
    static func unreachable(_ goal: AckWaits.Goal, known: Int, of members: Int, size: Int) -> String {
        let kind = goal.countsDisks ? " with a data directory" : ""
        let share = goal.level == .majority ? " (more than half of \(size))" : ""
        let remedy =
            goal.countsDisks
            ? "start nodes with a data directory, or use ack=mem:\(min(goal.needed, members)) to count copies in memory"
            : "use at most ack=mem:\(members), or wait until more nodes have joined"
        return
            "ack=\(goal.level) requires \(goal.needed) \(Self.nodes(goal.needed))\(kind)\(share), and this node knows "
            + "\(known) among \(members) \(members == 1 ? "member" : "members"), itself included; nothing was "
            + "written: "
            + remedy
    }

    private static func nodes(_ count: Int) -> String { count == 1 ? "node" : "nodes" }

    static func confirm(
        _ waiter: AckWaits.Waiter, _ reached: AckLevel, _ kernel: borrowing Kernel, _ reaction: inout Reaction
    ) {
        switch waiter.client {
        case .request(let id, var reply, let saved):
            reply.ack = reached
            reply.isSynced = kernel.barrier.hasCompleted(waiter.commit)
            let start = reaction.bytes.count
            reaction.bytes.append(copying: saved.span.bytes)
            reply.tokens.move(to: start)
            reaction.effects.append(.reply(id, reply, body: reply.tokens.range.upperBound..<reaction.bytes.count))
        case .session(let session, let ref, let event):
            sendPublished(session, ref: ref, event, reached, &reaction)
        case .confirmation(let session, let confirmation):
            let start = reaction.bytes.count
            reaction.bytes += confirmation.message
            reaction.effects.append(.send(session, start..<reaction.bytes.count))
        }
    }

    static func sendPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: UUID, _ reached: AckLevel?, _ reaction: inout Reaction
    ) {
        // Every publish is confirmed, so this writes the message in one piece. Only sessions on `/ws` can publish.
        let start = reaction.bytes.count
        reaction.bytes.append(atMost: 128 + (ref?.count ?? 0)) { out in
            out.append(constant: "{\"type\":\"published\"")
            if let ref {
                out.append(constant: ",\"ref\":")
                out.append(copying: ref.span.bytes)
            }
            out.append(constant: ",\"id\":\"")
            event.write(into: &out)
            if let reached {
                out.append(constant: "\",\"ack\":\"")
                for byte in reached.description.utf8 { out.append(byte) }
            }
            out.append(constant: "\"}")
        }
        reaction.effects.append(.send(session, start..<reaction.bytes.count))
    }

    /// Responds to a write that only the nodes `have` hold. The status is 504, because the write is not rolled back.
    static func reportShortfall(
        _ waiter: AckWaits.Waiter, _ have: [ReplicaID], _ why: AckRelease, _ sessions: Sessions,
        _ kernel: borrowing Kernel, _ reaction: inout Reaction
    ) {
        let goal = waiter.goal
        let message = explanation(waiter, have, why, kernel)
        switch waiter.client {
        case .request(let id, var reply, let saved):
            let (tokens, written) = (saved.prefix(reply.tokens.range.count), saved.dropFirst(reply.tokens.range.count))
            reply.status = 504
            reply.ack = goal.reached(have.count)
            reaction.reply(id, reply, tokens: Array(tokens)) { bytes in
                var out = JSONObjectWriter(&bytes)
                out.add("code", ErrorCode.ackTimeout.rawValue, into: &bytes)
                out.add("message", message, into: &bytes)
                out.add("reached", have.count, into: &bytes)
                out.add("needed", goal.needed, into: &bytes)
                out.key("nodes", into: &bytes)
                bytes.append(UInt8(ascii: "["))
                for (i, replica) in have.enumerated() {
                    if i > 0 { bytes.append(UInt8(ascii: ",")) }
                    var node = JSONObjectWriter(&bytes)
                    node.add("name", name(of: replica, kernel), into: &bytes)
                    node.add("replica", replica.description, into: &bytes)
                    node.close(into: &bytes)
                }
                bytes.append(UInt8(ascii: "]"))
                if !written.isEmpty {
                    out.key("written", into: &bytes)
                    bytes += written
                }
                out.close(into: &bytes)
            }
        case .session(let session, let ref, let event):
            sessions.send("error", to: session, ref: ref, &reaction) { out in
                out.append(constant: ",\"id\":\"")
                event.write(into: &out)
                out.append(UInt8(ascii: "\""))
                NodeError(.ackTimeout, message).appendFields(to: &out)
            }
        case .confirmation(let session, let confirmation):
            switch confirmation.failure {
            case .error(let ref):
                sessions.send(error: NodeError(.ackTimeout, message).json.encoded(), to: session, ref: ref, &reaction)
            case .disconnection(let line): reaction.effects.append(.close(session, code: 1_011, reason: line))
            }
        }
    }

    private static func explanation(
        _ waiter: AckWaits.Waiter, _ have: [ReplicaID], _ why: AckRelease, _ kernel: borrowing Kernel
    ) -> String {
        let (goal, timeoutMs) = (waiter.goal, waiter.deadline.milliseconds(since: waiter.since))
        let write = waiter.blobs == nil ? "the write" : "the write and its blobs"
        let shown = have.prefix(8).map {
            $0 == kernel.settings.replica ? "\(name(of: $0, kernel)), this node" : name(of: $0, kernel)
        }
        let more = have.count > shown.count ? ", and \(have.count - shown.count) more" : ""
        let names = have.isEmpty ? "" : " (\(shown.joined(separator: ", "))\(more))"
        let what = goal.countsDisks ? "\(Self.nodes(goal.needed)) had \(write) on disk" : "nodes held \(write)"
        let reached = "only \(have.count) of \(goal.needed) \(what)\(names)"
        // Clock skew is the most likely reason for a reachable node to reject a write.
        let skews = kernel.cluster.skews.map { "; \($0)" }.joined()
        switch why {
        case .timeout:
            let advice: String = goal.level == .majority && kernel.hasLostMajority ? "; \(Majority.lostAdvice)" : ""
            return
                "written, but not acknowledged by ack=\(goal.level): \(reached) within \(timeoutMs) ms. "
                + "The write is kept and will be replicated: do not send it again under another id. To keep "
                + "waiting, send it again under the same id\(skews)\(advice)"
        case .leaving:
            return
                "written, but not acknowledged by ack=\(goal.level): this node is leaving the cluster, and \(reached) "
                + "so far. Do not send it again under another id; retry at another node with the same id"
        case .renamed:
            return "written, but not acknowledged by ack=\(goal.level): this node has taken a new id, and \(reached) "
                + "until then. The write will still be replicated: do not send it again under another id"
        case .logFull:
            return "written, but not acknowledged by ack=\(goal.level): \(reached) when the log had to evict it. Do "
                + "not send it again under another id. Raise --log-bytes, so that writes can wait longer"
        }
    }

    private static func name(of replica: ReplicaID, _ kernel: borrowing Kernel) -> String {
        kernel.cluster.membership.member(replica)?.name ?? replica.description
    }
}
