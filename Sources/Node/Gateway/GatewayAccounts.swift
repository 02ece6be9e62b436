import Client
import JSON
import Synchronization
import Transport

/// What models were asked, told to the cluster; and what may still be spent, asked there.
final class GatewayAccounts: Sendable {
    /// What was put aside for a question.
    struct Reservation: Sendable {
        /// Nil where there is no budget.
        let id: String?
    }

    private let cluster: AnyNode
    private let reports = Mutex<[JSONValue]>([])
    private let hasWork = Semaphore()
    /// Until when agents are taken to have no budget, in milliseconds since the Unix epoch.
    private let free = Mutex<[String: UInt64]>([:])
    private static let maximumReports = 100_000
    private static let freeMs: UInt64 = 5_000

    init(_ nodes: [NodeURL]) {
        cluster = AnyNode(nodes: nodes, patienceMs: 3_000)
        BackgroundThread.start { self.report() }
    }

    /// Puts aside what a question may cost, if the agent has a budget. Fails with the reason if that is not there.
    func reserve(_ asker: ModelCall.Asker, model: String, _ expected: ModelCall.Usage) -> Result<Reservation, Problem> {
        let now = WallClock.milliseconds()
        guard !asker.agent.isEmpty, free.withLock({ $0[asker.agent] ?? 0 }) <= now else {
            return .success(Reservation(id: nil))
        }
        do throws(ClientError) {
            let made = try cluster.ask(
                "POST", "/api/budgets/\(part(asker.agent))/reserve",
                .object([
                    ("model", .string(model)), ("prompt_tokens", .number(expected.promptTokens)),
                    ("completion_tokens", .number(expected.completionTokens)),
                ]))
            guard let id = made["id"]?.string else {
                free.withLock { free in
                    if free.count > 10_000 { free = [:] }
                    free[asker.agent] = now + Self.freeMs
                }
                return .success(Reservation(id: nil))
            }
            return .success(Reservation(id: id))
        } catch {
            if case .refused(_, let message) = error { return .failure(Problem(message)) }
            return .failure(Problem("nobody can say what \(asker.agent) may still spend: \(error)"))
        }
    }

    /// Gives back what was not needed, and has the rest counted.
    func settle(
        _ reservation: Reservation, _ asker: ModelCall.Asker, _ used: (model: String, usage: ModelCall.Usage)?
    ) {
        guard used != nil || reservation.id != nil else { return }
        let usage = used?.usage ?? ModelCall.Usage(promptTokens: 0, completionTokens: 0)
        let report = JSONValue.object([
            ("id", .string(UUID(random: Entropy.next(), Entropy.next()).text)), ("agent_id", .string(asker.agent)),
            ("task_id", .optional(asker.task)), ("model", .optional(used?.model)),
            ("prompt_tokens", .number(usage.promptTokens)), ("completion_tokens", .number(usage.completionTokens)),
            ("reservation", .optional(reservation.id)),
        ])
        let isKept = reports.withLock { reports in
            guard reports.count < Self.maximumReports else { return false }
            reports.append(report)
            return true
        }
        if isKept {
            hasWork.signal()
        } else {
            complain("what \(asker.agent) has asked is not counted: no node answers")
        }
    }

    /// Tells the cluster, however long that takes.
    private func report() {
        while true {
            hasWork.wait()
            guard let report = reports.withLock({ $0.first }) else { continue }
            var pauseMs = 100
            while true {
                do throws(ClientError) {
                    try cluster.ask("POST", "/api/costs", report)
                    break
                } catch {
                    if case .refused(let status, let message) = error, status < 500 {
                        complain("what models were asked is not counted: \(message)")
                        break
                    }
                    _ = Semaphore().wait(milliseconds: pauseMs)
                    pauseMs = min(pauseMs * 2, 10_000)
                }
            }
            reports.withLock { _ = $0.removeFirst() }
        }
    }
}
