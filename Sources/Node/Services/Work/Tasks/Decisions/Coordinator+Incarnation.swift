import Engine
import JSON
import ServiceKit

extension Coordinator {
    /// Binds a request to the incarnation that its receiving node knew. A link may deliver it after a partition, when
    /// the client has long had its response and the id belongs to new work. A fencing token does the same for a report.
    ///
    /// - Parameter members: The rest of the attachment.
    /// - Throws: 409 if the request is already bound to another incarnation.
    package func bound(
        to incarnation: WorkIncarnation?, of id: Name, attaching members: [(key: String, value: JSONValue)] = [],
        _ tx: borrowing Transaction
    ) throws(NodeError) -> Coordinator {
        let current = incarnation?.text ?? ""
        if let known = (tx.call.attachment as? JSONValue)?["incarnation"]?.string, known != current {
            throw .conflict(
                "\(id.shown) was deleted, and its id now belongs to new work; if the request is meant for that, send it "
                    + "again with the Hypha-Clock of the response that created it")
        }
        var bound = self
        bound.attachment = .object(members + [(key: "incarnation", value: .string(current))])
        return bound
    }
}
