import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Messages to executions and their steps (docs/reference/journal.md).
extension Workflows {
    static let messageRoute = Route<Self>(
        .post, "/api/executions/{id}/messages", "Send a message to an execution",
        about: "It is kept until a `receive` of one of its steps takes it.", tag: tag, needs: [.start(), .use(.task)],
        statuses: NewMessage.statuses, audit: .exempt(.work),
        coordinated: Coordination { (service: inout Self, message: NewMessage, tx) in
            let document = DocumentKind.execution.name(
                try StepMessages.recipient(of: message, &service.executions, tx).id)
            let incarnation = try service.executions.execution(message.recipient, for: tx.caller, tx).incarnation
            return try message.coordinator(of: document, incarnation, tx)
        }
    ) { (service: inout Self, message: NewMessage, tx) in
        try StepMessages.store(
            message, for: nil, of: StepMessages.recipient(of: message, &service.executions, tx), &service.executions,
            &tx)
    }.example(#"{"data":"stop"}"#).idempotent(.byID)
}
