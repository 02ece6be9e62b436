import JSON
import ServiceKit

/// The tool `check_inbox`.
extension MCP.Client {
    var mailbox: MCP.Mailbox { MCP.Mailbox(agent: agent, session: session) }

    /// Takes only as many messages as fit into one result. The others stay in the mailbox.
    func checkInbox(_ arguments: CheckInbox) -> ExchangeStep {
        askResolving(.get("/api/bus/peek?agent_id=\(agent)&limit=100")) { waiting in
            let sizes = (waiting.elements ?? []).map { message in
                Self.text(of: message).utf8.count + (message["sender"]?.plain.utf8.count ?? 0) + 40
            }
            let lease = mailbox.lease(
                for: request.id, key: key ?? uniqueID, most: sizes.fittingCount, waitMs: arguments.waitMs)
            return ask(lease) { leased in
                .resolve(["messages"], of: leased.body) { lease in
                    var requests: [APIRequest] = [
                        .get("/api/agents/\(agent)/unread"), .get("/api/bus/count?agent_id=\(agent)"),
                    ]
                    if lease["dropped"]?.wholeNumber ?? 0 > 0 {
                        requests.append(mailbox.acknowledgement(.members(["dropped_total": lease["dropped_total"]])))
                    }
                    return .ask(requests) { show(lease, $0[0].body, $0[1].body) }
                }
            }
        }
    }

    private func show(_ lease: JSONValue, _ unread: JSONValue, _ waiting: JSONValue) -> ExchangeStep {
        // A large message may have arrived between the peek and the lease.
        var remainingBytes = Excerpt.maximumBytes
        let messages = (lease["messages"]?.elements ?? []).map { message in
            let content = Excerpt(
                Self.text(of: message), of: .message, message["stamp"]?.plain ?? "", atMost: remainingBytes)
            remainingBytes -= content.text.utf8.count
            return Inbox.Message(
                sender: message["sender"]?.plain ?? "", type: message["message_type"]?.plain ?? "", content: content,
                attempt: message["attempt"]?.wholeNumber ?? 1)
        }
        let chats = (unread["chats"]?.elements ?? []).filter { $0["unread"]?.wholeNumber ?? 0 > 0 }.prefix(20)
        let inbox = Inbox(
            messages: messages, remaining: waiting["count"]?.wholeNumber ?? 0,
            dropped: lease["dropped"]?.wholeNumber ?? 0, unreadChats: chats.map { $0["chat_id"]?.plain ?? "" })
        var lines = messages.map {
            "\($0.sender) (\($0.type)\($0.attempt > 1 ? ", possibly repeated" : "")): \($0.content.shown)"
        }
        if inbox.dropped > 0 { lines.append("\(inbox.dropped) messages for you were dropped before you took them.") }
        if inbox.remaining > 0 { lines.append("\(inbox.remaining) more messages are waiting. Call check_inbox again.") }
        lines += zip(chats, inbox.unreadChats).map {
            "\($0["unread"]?.plain ?? "") new messages in chat \"\($1)\". Call chat_read."
        }
        return succeed(lines.isEmpty ? "Nothing new." : lines.joined(separator: "\n"), inbox)
    }
}
