import CRDT
import Engine
import JSON

/// A stored event in an export.
package struct ExportedEvent {
    package let json: [UInt8], view: EventView
    /// Its place and time in the cluster that it came from.
    package let stamp: HybridTimestamp, sequence: UInt64, wallMs: UInt64
    /// By the kind of their `ExportRule`: the consumers that had not finished it.
    package var pending: [Name: [Name]] = [:]

    package init(_ json: [UInt8]) throws(NodeError) {
        guard let view = EventView(json.span.bytes), view.content.lowerBound == EventView.contentStart,
            let added = try? JSONValue([UInt8(ascii: "{")] + json[view.content.upperBound...]),
            let stamp = added["stamp"]?.string.flatMap({ HybridTimestamp(text: $0) }),
            let sequence = added["seq"]?.whole, let wallMs = added["timestamp"]?.string.flatMap(ISOTime.milliseconds)
        else { throw .invalid("expected an event as hypha data export prints it, with its fields in the same order") }
        (self.json, self.view, self.stamp, self.sequence, self.wallMs) = (json, view, stamp, sequence, wallMs)
    }

    package var address: Name { name(view.address) }

    /// Decodes one of the ranges of `view`.
    package func name(_ range: Range<Int>) -> Name {
        let text = Array(json[range])
        return Name(canonical: text.span.bytes) ?? ""
    }

    package func isPending(for consumer: Name, of kind: DocumentKind) -> Bool {
        pending[Name(kind.rawValue)]?.contains(consumer) == true
    }
}

/// The part of an `ExportRule` for documents that own or consume events.
///
/// An imported event has a new place in the log, so the consumers' progress cannot be copied. Instead, the export lists with
/// each event the consumers that had not finished it, and the import marks it as finished for all others.
package struct EventRule: Sendable {
    /// Records the progress for the events that were written, given with their new positions.
    package typealias Finish = ([(event: ExportedEvent, position: Int)], inout Transaction) throws -> Void

    /// The topics with the events that are selected together with a document, and the key of an event's document.
    package var history: (topics: Name, key: @Sendable (ExportedEvent) -> Name)?
    /// Called once for each export. The result gets the events in order, and returns `ExportedEvent.pending`.
    package var pending: (@Sendable (DocumentMap) throws -> (ExportedEvent) throws -> [Name])?
    /// Whether consumers act on a pending event, so that it must not become pending twice.
    package var isWork = true
    /// The reason for not importing an event.
    package var omission: (@Sendable (ExportedEvent, inout Transaction) throws -> String?)?
    /// Called first for each batch, with the events that an earlier import has written, and the stamps that they got.
    package var adopt: (@Sendable ([(event: ExportedEvent, stamp: HybridTimestamp)], inout Transaction) throws -> Void)?
    /// Called before a batch of events is written. The result is called afterwards, in the same request.
    package var begin: (@Sendable ([ExportedEvent], inout Transaction) throws -> Finish)?

    package init() {}
}
