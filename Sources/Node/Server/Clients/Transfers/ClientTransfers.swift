import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Synchronization
import Transport

/// The uploads and downloads of blobs that clients have in progress, and the limits that they share.
///
/// The core decides each request, and a thread moves the bytes between the client's socket and the `BlobDirectory`. Every
/// transfer can have a thread of its own, so a slow client or a slow disk delays nobody else. This class belongs to the
/// loop's thread.
final class ClientTransfers {
    struct Counters: Sendable { var uploadedBytes = 0, downloadedBytes = 0, failed = 0, refused = 0 }

    /// Work for a thread, and its continuation on the loop's. They never run at the same time.
    private struct Step: @unchecked Sendable { let work: () -> Void, next: () -> Void }
    private final class FinishedSteps: Sendable { let steps = Mutex<[Step]>([]) }

    /// Each takes a thread, an open file, and about half a MiB of buffers.
    private static let maximumTransfers = 512

    unowned let side: ClientSide
    var counters = Counters()
    private let quota: Quota
    private let threads: ThreadPool
    private let finished = FinishedSteps()
    /// The transfers whose clients are waiting.
    private var active: [RequestID: ClientTransfer] = [:]
    /// The numbers of transfers that have not released their resources, by tenant and owner.
    private var slots: [String: SharedPool] = [:]

    /// - Parameter connections: The limit on connections, which follows from that on open files.
    init(_ side: ClientSide, connections: Int) {
        self.side = side
        quota = Quota(min(Self.maximumTransfers, max(4, connections / 8)))
        threads = ThreadPool(limit: quota.limit)
    }

    private var usedSlots: Int { slots.values.reduce(0) { $0 + $1.total } }

    var level: Level {
        Level(
            name: "blob_transfers", used: usedSlots, limit: quota.limit,
            remedy: "upload and download fewer blobs at a time, or spread the clients over more nodes")
    }

    var uploads: [Upload] { active.values.compactMap { $0 as? Upload } }

    /// Starts a request whose route has an `Operation.Transfer`. `body` is an upload's body, unless that is unread.
    func begin(_ direction: Operation.Transfer, _ call: ClientTransfer.Call, body: RawSpan) {
        let account = side.accounts.account(of: call.credential.identity)
        guard account.kind != .unverified, let store = side.accounts.instance(of: account)?.blobs.store else {
            return refuse(call, Refusal(error: side.accounts.refuse(call.credential.identity)))
        }
        do { try takeSlot(for: account) } catch { return refuse(call, error) }
        let transfer: ClientTransfer =
            switch direction {
            case .upload: Upload(call, account, store, self, body: body.array)
            case .download: Download(call, account, store, self)
            }
        active[call.id] = transfer
        transfer.start()
    }

    /// A tenant is one owner of the node's limit, and its callers share the tenant's part.
    private func takeSlot(for account: ClientAccount) throws(Refusal) {
        let (pool, owner) = (slots[account.tenant] ?? SharedPool(), account.owner)
        let (shared, total) =
            account.tenant.isEmpty
            ? (quota, usedSlots) : (Quota(quota.maximumShare(besides: usedSlots - pool.total)), pool.total)
        if let reason = shared.refusal(to: owner, held: pool[owner], total: total) {
            counters.refused += 1
            let refusal = shared.describe(reason, to: owner, unit: "transfers")
            throw Refusal(error: .poolIsFull("too many blobs are being transferred", refusal))
        }
        slots[account.tenant, default: SharedPool()].add(1, to: owner)
    }

    /// Offers a reply of the core to its transfer. Returns false if it is to be sent to the client.
    @inline(__always) func take(_ id: RequestID, _ reply: Reply, _ bytes: RawSpan) -> Bool {
        !active.isEmpty && active[id]?.take(reply, bytes) == true
    }

    func abandoned(_ id: RequestID) { active[id]?.end() }

    // MARK: - For transfers

    func refuse(_ call: ClientTransfer.Call, _ refusal: Refusal) {
        switch call.client {
        case .exchange: side.exchanges.answered(call.id, status: refusal.status, refusal.error.json)
        case .http:
            side.recordResponse(call.connection, status: refusal.status)
            side.respond(call.connection, refusal.status, "application/json", refusal.headers, refusal.response.body)
        }
    }

    func remove(_ transfer: ClientTransfer) { active[transfer.call.id] = nil }

    func releaseSlot(of account: ClientAccount) {
        slots[account.tenant]?.add(-1, to: account.owner)
        if slots[account.tenant]?.total == 0 { slots[account.tenant] = nil }
    }

    /// Runs `work` on another thread, and then `next` on the loop's.
    func run(_ work: @escaping () -> Void, then next: @escaping () -> Void) {
        threads.run { [step = Step(work: work, next: next), finished, waker = side.loop.waker] in
            step.work()
            finished.steps.withLock { $0.append(step) }
            waker.wake()
        }
    }

    /// Continues the transfers whose threads have woken the loop.
    func resume() {
        guard !slots.isEmpty else { return }
        for step in finished.steps.withLock({ exchange(&$0, with: []) }) { step.next() }
    }
}
