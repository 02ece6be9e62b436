import CRDT
import Gossip
import JSON

extension JSONField {
    package static func traceparent(_ path: Path<TraceContext?>) -> Self {
        field("traceparent", path, .optional(.record), "The caller's W3C trace context, which agents receive.").inHeader
            .inputOnly
    }

    /// The field of an event or a chat message that keeps the header.
    package static func storedTraceparent(_ trace: @escaping @Sendable (Record) -> String?) -> Self {
        computed("traceparent", trace, .optional(.text), "The W3C trace context of the request that has sent it.")
            .omittingNull
    }
}
