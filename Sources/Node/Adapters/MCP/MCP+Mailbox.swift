import CRDT
import JSON
import ServiceKit

extension MCP {
    /// The leases of one client on its agent's messages. Its next lease or the end of its session acknowledges them.
    ///
    /// Nodes keep no sessions, so each lease names its holder. The clients of an agent that have no session share one holder.
    /// The steps ignore errors, because a client need not have the right to use a mailbox.
    struct Mailbox: Sendable {
        /// Only a `ping` renews a lease. But a call after its end still acknowledges it, so a slow model gets no repeats.
        private static let leaseMs = 60_000

        let agent: String
        let session: String?

        private var holder: JSONValue { .string("mcp \(Self.digest(session ?? ""))") }

        /// Shortens a client's text, which can be longer than the id of a lease.
        private static func digest(_ text: String) -> String {
            let bytes = Array(text.utf8)
            return String(XXH64.hash(bytes.span.bytes), radix: 16)
        }

        /// The beginning of the id of the lease that a call takes.
        private static func prefix(of call: JSONValue?) -> String { "\(digest(call?.plain ?? ""))/" }

        /// `key` is the same if a proxy repeats the call.
        func lease(for call: JSONValue?, key: String, most: Int, waitMs: Int) -> APIRequest {
            let terms: JSONValue = [
                "lease": .string(Self.prefix(of: call) + Self.digest(key)), "holder": holder,
                "lease_ms": .number(Self.leaseMs), "max": .number(most), "wait_ms": .number(waitMs),
            ]
            return .post("/api/bus/mailbox/\(agent)/lease", terms)
        }

        func acknowledgement(_ body: JSONValue) -> APIRequest { .post("/api/bus/mailbox/\(agent)/ack", body) }

        private var renewal: APIRequest {
            .post("/api/bus/mailbox/\(agent)/renew", ["lease": holder, "lease_ms": .number(Self.leaseMs)])
        }

        func renew(then next: ExchangeStep) -> ExchangeStep { session == nil ? next : .ask(renewal) { _ in next } }

        func acknowledge(then next: ExchangeStep) -> ExchangeStep {
            .ask(acknowledgement(["lease": holder])) { _ in next }
        }

        /// Returns the messages of a cancelled call, whose result the client has discarded.
        func returnMessages(of call: JSONValue, then next: ExchangeStep) -> ExchangeStep {
            .ask(renewal) { renewed in
                let prefix = Self.prefix(of: call)
                let leases = (renewed.body["leases"]?.elements ?? []).filter { $0.plain.hasPrefix(prefix) }
                return .ask(leases.map { acknowledgement(["lease": $0, "stamps": .array([])]) }) { _ in next }
            }
        }
    }
}
