import CRDT
import Engine
import Gossip
import JSON
import Kit

/// A write of a key under a condition. The key's coordinator decides it, so that of two such writes at two nodes only one finds
/// the key as it expects. The request's body travels beside it.
///
/// | on the wire | bytes |
/// |---|---|
/// | action | 1: 0 set, 1 update, 2 delete |
/// | namespace, key, `If-Match`, `If-None-Match` | each its length as a varint, and UTF-8 |
package struct ContextCommand: ForwardableCommand {
    package static let frame = Frame.FrameType(rawValue: 21)
    private static let actions: [Contexts.Action] = [.set, .update, .delete]

    let action: Contexts.Action
    let namespace: String
    let key: String
    let condition: ContextCondition

    package var subject: String { "key \(key.shown) in namespace \(namespace.shown)" }

    init(_ action: Contexts.Action, _ key: String, in namespace: String, _ condition: ContextCondition) {
        (self.action, self.key, self.namespace, self.condition) = (action, key, namespace, condition)
    }

    package func encode(into out: inout [UInt8]) {
        out.append(UInt8(Self.actions.firstIndex(of: action) ?? 0))
        for text in [namespace, key, condition.match, condition.noneMatch] { out.append(text: text) }
    }

    package init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let number = Int(try cursor.u8(bytes))
        var texts: [String] = []
        for _ in 0..<4 { texts.append(try cursor.text(bytes, limit: 16 << 10)) }
        guard number < Self.actions.count, let condition = ContextCondition(match: texts[2], noneMatch: texts[3]) else {
            return nil
        }
        self.init(Self.actions[number], texts[1], in: texts[0], condition)
    }
}
