import CRDT
import Engine
import JSON

/// What a coordinator decided: the answer to the client.
package struct Decision: Equatable, Sendable {
    package let status: UInt16
    /// JSON.
    package let body: [UInt8]
    /// Of the put that noted the decision.
    package var stamp: HybridTimestamp?
    /// The stamp is the entity tag of what the body shows, too.
    package var isTag = false

    package init(status: UInt16 = 200, _ body: JSONValue, stamp: HybridTimestamp?) {
        self.init(status: status, body: body.encoded(), stamp: stamp)
    }

    package init(status: UInt16, body: [UInt8], stamp: HybridTimestamp?, isTag: Bool = false) {
        (self.status, self.body, self.stamp, self.isTag) = (status, body, stamp, isTag)
    }

    /// The command has led to a proposal (`FencedDecision`), and the response must wait for its confirmation.
    package static func proposal(stamp: HybridTimestamp?) -> Decision { Decision(status: 202, body: [], stamp: stamp) }

    var isProposal: Bool { status == 202 && body.isEmpty }

    /// Why it was refused; nil if it was not.
    var refusal: String? {
        status < 300 ? nil : (try? JSONValue(body))?["message"]?.string ?? "refused with \(status)"
    }

    /// A refusal.
    package init(_ error: NodeError) {
        self.init(
            status: error.status, .object([("message", .string(error.message))]), stamp: nil)
    }
}
