import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The logs of agents: events on one topic for each workflow.
extension Workflows {
    static let logRoutes: [Route<Self>] = [
        Route(.get, "/api/logs", "List the log lines of agents, newest first", tag: traceTag, needs: [.use(.task)]) {
            (service: inout Self, query: LogQuery, tx) -> Response<[LoggedLine]> in
            try tx.acting(as: Logs.reader(of: query, service.executions, tx)) { tx in
                try query.page.response(of: query.find(atMost: query.page.lookahead, tx), tx) { LoggedLine($0, tx) }
            }
        },
        Route(
            .post, "/api/logs", "Log a line", about: "Keys, tokens, passwords and email addresses are removed.",
            tag: traceTag, needs: [.write(.task, Definitions.unnamed)],
            statuses: [
                201: "The line is logged.", 200: "A line with this id was already logged.",
                404: "There is no such execution.",
            ], audit: .exempt(.content)
        ) { (service: inout Self, new: NewLine, tx) -> Response<MessageView> in
            let agent = try tx.caller.agent(or: new.agent, "agent_id")
            let known = try new.execution.map {
                try service.executions.execution($0, involving: tx.caller, tx).execution
            }
            let topic = Name(LogLine.topic + (known?.terms.listedWorkflow ?? LogLine.unnamed).text)
            if let id = new.id, try Logs.isLogged(new.line, under: EventKey(id, .bus, topic), tx) {
                return .ok(MessageView(message: "The line was already logged"))
            }
            if let known { try tx.check(.write, .task, known.terms.workflow) }
            try new.line.publish(
                execution: known.map { ($0.id, $0.terms.listedWorkflow) },
                postedTask: known?.terms.isForPostedTask == true ? known?.terms.workflow : nil,
                incarnation: known?.incarnation, id: new.id,
                by: agent, readers: known?.terms.owners ?? [tx.caller.name ?? ""], &tx)
            return .created(MessageView(message: "Logged"))
        }.idempotent(.byID),
    ]
}
