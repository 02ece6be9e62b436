import Client
import JSON
import Synchronization
import Transport

/// What models were asked, told to the cluster; and what may still be spent, asked there.
final class GatewayAccounts: Sendable {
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

    /// Reserves the expected cost of a request. Returns the reservation's id, or nil if the agent has no budget.
    func reserve(_ asker: ModelCall.Asker, model: String, _ expected: ModelCall.Usage) throws(Problem) -> String? {
        let now = WallClock.milliseconds()
        guard !asker.agent.isEmpty, free.withLock({ $0[asker.agent] ?? 0 }) <= now else { return nil }
        let body: JSONValue = [
            "model": .string(model), "prompt_tokens": .number(expected.promptTokens),
            "completion_tokens": .number(expected.completionTokens),
        ]
        do throws(ClientError) {
            let made = try cluster.ask("POST", "/api/budgets/\(part(asker.agent))/reserve", body)
            if let id = made["id"]?.string { return id }
        } catch {
            if case .refused(_, let message) = error { throw Problem(message) }
            throw Problem("nobody can say what \(asker.agent) may still spend: \(error)")
        }
        free.withLock { free in
            if free.count > 10_000 { free = [:] }
            free[asker.agent] = now + Self.freeMs
        }
        return nil
    }

    /// Reports the usage, which also releases the reservation.
    func settle(_ reservation: String?, _ asker: ModelCall.Asker, _ used: (model: String, usage: ModelCall.Usage)?) {
        guard used != nil || reservation != nil else { return }
        let report: JSONValue = [
            "id": .string(UUID(random: Entropy.next(), Entropy.next()).text), "agent_id": .string(asker.agent),
            "task_id": .optional(asker.task), "model": .optional(used?.model),
            "prompt_tokens": .number(used?.usage.promptTokens ?? 0),
            "completion_tokens": .number(used?.usage.completionTokens ?? 0), "reservation": .optional(reservation),
        ]
        let isKept = reports.withLock { reports in
            guard reports.count < Self.maximumReports else { return false }
            reports.append(report)
            return true
        }
        guard isKept else { return complain("what \(asker.agent) has asked is not counted: no node answers") }
        hasWork.signal()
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
