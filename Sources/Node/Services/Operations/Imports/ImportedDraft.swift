import CRDT
import Engine
import JSON
import ServiceKit

/// `EventDraft.kind` is static, so a draft for all kinds needs a type for each.
private protocol KindOfEvent: Sendable { static var kind: EventKind { get } }
private enum SEMPKind: KindOfEvent { static let kind = EventKind.semp }
private enum BusKind: KindOfEvent { static let kind = EventKind.bus }
private enum MessageKind: KindOfEvent { static let kind = EventKind.message }
private enum ChatKind: KindOfEvent { static let kind = EventKind.chat }

/// An `ImportedEvent`. It keeps its content and its `timestamp`, and gets a new stamp.
private struct ImportedDraft<Kind: KindOfEvent>: EventDraft {
    static var kind: EventKind { Kind.kind }

    let id: UUID?, wallMs: UInt64, signals: [[UInt8]]
    let address: Range<Int>, agent: Range<Int>, contentEnd: Int

    func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        try body(bytes.extracting(address), bytes.extracting(agent))
    }

    func rendered(_ bytes: RawSpan, _ stamp: HybridTimestamp, _ sequence: UInt64) -> [UInt8] {
        var out = bytes.extracting(0..<contentEnd - 1).array
        let opening = Acceptance.Opening(stamp, wallMs: wallMs, origin: ImportedEvent.origin)
        Acceptance(stamp: stamp, sequence: sequence, opening: opening, signals: signals).finish(Kind.kind, into: &out)
        return out
    }

    func render(_ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]) -> EventView {
        out += rendered(bytes, accepted.stamp, accepted.sequence)
        guard let view = EventView(out.span.bytes) else { preconditionFailure("event \(id.text) was not checked") }
        return view
    }
}

extension ExportedEvent {
    var key: EventKey { EventKey(view.id, view.kind, address) }

    func isNotification(_ tx: borrowing Transaction) -> Bool {
        let topic = address.canonical
        return view.kind == .bus && tx.posting.isReserved(topic: topic.span.bytes)
    }

    /// Writes the event. It changes only the signals with the given patterns. Returns 201, or 200 for a duplicate.
    func post(changing patterns: [Name] = [], _ tx: inout Transaction) throws(NodeError) -> UInt16 {
        switch view.kind {
        case .semp: try post(SEMPKind.self, patterns, &tx)
        case .bus: try post(BusKind.self, [], &tx)
        case .message: try post(MessageKind.self, [], &tx)
        case .chat: try post(ChatKind.self, [], &tx)
        }
    }

    private func post<Kind: KindOfEvent>(_: Kind.Type, _ patterns: [Name], _ tx: inout Transaction) throws(NodeError)
        -> UInt16
    {
        let draft = ImportedDraft<Kind>(
            id: view.id, wallMs: wallMs, signals: patterns.map(\.canonical), address: view.address,
            agent: view.agent, contentEnd: view.content.upperBound)
        let json = json
        // An edited line may have lost required fields with the node's, or may spell its address in another way.
        _ = try ExportedEvent(draft.rendered(json.span.bytes, stamp, 1))
        guard !address.isEmpty, json[view.address].elementsEqual(address.canonical) else {
            throw .invalid("the event's address is empty or has needless escapes; export it again")
        }
        return try tx.posting.post(draft, json.span.bytes).status
    }
}
