import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Tasks {
    static let messageRoute = Route<Self>(
        .post, "/api/tasks/{id}/messages", "Send a message to a task",
        about: "It is kept until a `receive` takes it. A step can get messages before its execution has reached it.",
        tag: tag, needs: [.start(), .use(.task)], statuses: NewMessage.statuses, audit: .exempt(.work),
        coordinated: Coordination { (tasks: inout Self, message: NewMessage, tx) in
            let document = try tasks.registry.check([.start, .use], message.recipient, tx)
            return try message.coordinator(of: document, tasks.registry.incarnation(of: message.recipient, tx), tx)
        }
    ) { try TaskQuestions.accept(message: $1, &$0.registry, &$2) }.example(#"{"data":"stop"}"#).idempotent(.byID)
}
