import CRDT
import Gossip
import JSON

/// The cursor parameter of a subscription.
package enum CursorRequest: Equatable {
    /// The client wants no cursors.
    case none
    /// The client wants cursors, starting with the next event.
    case fromNow
    /// The client resumes from this cursor; nil requests all retained events.
    case seen(CompactVector?)

    /// Parses a cursor, `earliest`, or the empty string.
    package init(_ text: String) throws(NodeError) {
        switch text {
        case "": self = .fromNow
        case "earliest": self = .seen(nil)
        default:
            let bytes = Array(text.utf8)
            do throws(DecodeError) { self = .seen(try CompactVector(text: bytes.span.bytes)) } catch {
                throw .invalid(
                    field: "cursor",
                    "invalid cursor (\(error)); send a cursor unchanged, \"earliest\" for all retained events, or \"\" "
                        + "for new events only")
            }
        }
    }
}
