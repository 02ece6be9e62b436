import CRDT
import Engine
import JSON
import ServiceKit

/// The grants that NATS clients need (docs/guides/nats.md). Subjects count as topics, except for inboxes and `$HYPHA.`.
///
/// A subscription is checked against every subject that its pattern can match, both when it is created and whenever the
/// client's rights change. Delivery therefore needs no check, except for a `SubjectMessage.Restriction`.
extension Subjects {
    static let hypha = Array("$HYPHA".utf8)
    static let nodePrefix = Array("$HYPHA.".utf8)

    // MARK: - Publishing

    /// Throws unless `tx.caller` may publish this transient message.
    ///
    /// Responders publish to the reply subject with their own rights, so the requester must be allowed to publish there
    /// too.
    func checkMayPublish(
        _ message: SubjectMessage, _ bytes: RawSpan, from session: SessionID, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let subject = bytes.extracting(message.subject)
        if !mayReply(on: subject, from: session, tx) { try checkMayWrite(subject, tx) }
        if !message.reply.isEmpty {
            let reply = bytes.extracting(message.reply)
            if InboxOwners.name(in: reply) == nil {
                try checkMayWrite(reply, tx)
            } else {
                try checkIsNotForeign(reply, to: clients[session]?.owner ?? [])
            }
        }
        guard !tx.caller.isOperator, !message.headers.isEmpty else { return }
        if tx.may(.relay, .topic, Name(subject.string)) { return }
        for source in MessageHeaders(block: bytes.extracting(message.headers).array).values("ce-source") {
            try tx.check(.act, .agent, Name(source))
        }
    }

    private func checkMayWrite(_ subject: RawSpan, _ tx: borrowing Transaction) throws(NodeError) {
        let start = subject.extracting(0..<min(subject.byteCount, Self.nodePrefix.count))
        if start.isEqual(to: Self.nodePrefix) { throw Self.reserved }
        if tx.posting.isReserved(topic: subject) { throw Self.reserved }
        if !tx.caller.isOperator { try tx.posting.checkMayPublish(on: subject.string) }
    }

    private static var reserved: NodeError { NodeError(.forbidden, "only nodes publish on this subject") }

    /// Whether the client may publish without a grant: to its own inbox, or to the reply subject of a request that it
    /// has received. A read-only caller may not reply to a request, because it could beat the real responder.
    private func mayReply(on subject: RawSpan, from session: SessionID, _ tx: borrowing Transaction) -> Bool {
        guard let grants = tx.caller.grants, let client = clients[session] else { return false }
        if inboxes.belongs(subject, to: client.owner) == true { return true }
        guard client.requests.contains(subject) else { return false }
        return grants.allowsSome(.act, .agent) || grants.allowsSome(.write, .topic)
    }

    func checkIsNotForeign(_ subject: RawSpan, to owner: [UInt8]) throws(NodeError) {
        guard inboxes.belongs(subject, to: owner) == false else { return }
        throw NodeError(.forbidden, "the inbox belongs to another caller")
    }

    // MARK: - Subscribing

    /// Throws if the subscription could match a message that `tx.caller` may not read.
    func checkMaySubscribe(_ interest: Interest, _ pattern: AddressPattern, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        guard !tx.caller.isOperator else { return }
        // A member of a queue takes messages away from the other members.
        if !interest.queue.isEmpty { try tx.check(.write, .group, Name(bytes: interest.queue)) }
        let (text, segments) = (interest.pattern, pattern.segments)
        guard InboxOwners.name(in: text.span.bytes) == nil else { return }
        if segments.count > 2, segments[0] == .text(Self.hypha), case .text(let second) = segments[1] {
            let rest = String(decoding: AddressPattern(Array(segments.dropFirst(2))).text, as: UTF8.self)
            switch String(decoding: second, as: UTF8.self) {
            case "scope", "signal": return try tx.events.checkMayRead(all: try Filter(scope: rest, topic: nil))
            case "mail":
                let agents = String(decoding: JSONText.canonical(rest), as: UTF8.self)
                return try tx.check([Need.all(.act, .agent, agents)])
            default: break
            }
        }
        try tx.events.checkMayRead(all: try Filter(scope: nil, topic: String(decoding: text, as: UTF8.self)))
    }
}

extension Subjects.Client {
    /// Records the reply subject of a request sent to this client, if it is an inbox that the client's grants do not
    /// cover.
    mutating func noteRequest(reply: RawSpan) {
        if caller.may(.write, .topic, reply) { return }
        if InboxOwners.name(in: reply) != nil { requests.insert(reply) }
    }
}
