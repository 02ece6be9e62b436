import CRDT
import Engine
import JSON

/// A stored event in an export.
package struct ExportedEvent {
    package let json: [UInt8], view: EventView
    /// Its stamp and time in the cluster that it came from.
    package let stamp: HybridTimestamp, wallMs: UInt64

    package init(_ json: [UInt8]) throws(NodeError) {
        guard let view = EventView(json.span.bytes), view.content.lowerBound == EventView.contentStart,
            let added = try? JSONValue([UInt8(ascii: "{")] + json[view.content.upperBound...]),
            let stamp = added["stamp"]?.string.flatMap({ HybridTimestamp(text: $0) }),
            let wallMs = added["timestamp"]?.string.flatMap(ISOTime.milliseconds)
        else { throw .invalid("expected an event as hypha data export prints it, with its fields in the same order") }
        (self.json, self.view, self.stamp, self.wallMs) = (json, view, stamp, wallMs)
    }

    package var address: Name { name(view.address) }

    /// Decodes one of the ranges of `view`.
    package func name(_ range: Range<Int>) -> Name {
        let text = Array(json[range])
        return Name(canonical: text.span.bytes) ?? ""
    }
}
