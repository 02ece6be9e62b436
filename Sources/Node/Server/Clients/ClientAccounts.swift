import Engine
import Gossip
import JSON
import NodeCore
import Transport

/// Maps credentials to the accounts of the `ClientServer`, and reports the processor time of each account to the core
/// of its tenant.
///
/// The time is measured around all work for a client, including parsing and sending, so it does not depend on any
/// handler's use of the `Meter`. The work at the end of a batch is charged to its last caller. If a caller leaves work to
/// the services, the batch therefore ends before the input of another.
final class ClientAccounts {
    /// Consecutive measurements of one account are added up to this many microseconds before they are reported.
    private static let reportMicroseconds = 1_000

    private unowned let shell: Shell
    private var stopwatch = ProcessorStopwatch()
    private var unreported = (account: ClientAccount.unverified, microseconds: 0)
    private var lastInBatch = ClientAccount.unverified

    init(_ shell: Shell) { self.shell = shell }

    private var now: Instant { Instant(microseconds: shell.loop.now) }

    /// The account of a credential; `unverified` if it is invalid or has no grants.
    func account(of identity: Credential.Identity) -> ClientAccount {
        let (instance, plain) = shell.tenants.resolve(identity) ?? (shell.own!, identity)
        guard let owner = instance.core.owner(of: plain, now: now) else { return .unverified }
        return ClientAccount(owner.isOperator ? .operator : .caller, tenant: instance.realm, name: owner.key.text)
    }

    /// Verifies a credential at the core of its tenant; nil if that refuses it.
    func verify(_ credential: Credential) -> VerifiedCaller? {
        let (instance, plain) = shell.tenants.resolve(credential.identity) ?? (shell.own!, credential.identity)
        return instance.core.verify(Credential(credential.agent, plain), now: now)
    }

    /// Whether the core that has verified the caller of an account still stands by that.
    func isCurrent(_ verified: VerifiedCaller, of account: ClientAccount) -> Bool {
        instance(of: account)?.core.isCurrent(verified, now: now) ?? false
    }

    @inline(__always) func isCurrent(_ caller: ConnectionCaller) -> Bool {
        caller.credential.verified.map { isCurrent($0, of: caller.account) } ?? false
    }

    /// Records the refusal of a credential that has no account, and returns the error for its client.
    func refuse(_ identity: Credential.Identity) -> NodeError {
        let (instance, plain) = shell.tenants.resolve(identity) ?? (shell.own!, identity)
        defer { shell.feed(.backgroundWork, to: instance) }
        return instance.core.refuse(plain, now: now)
    }

    /// The error for an account that has used up its processor time.
    func rateRefusal(of account: ClientAccount) -> NodeError? {
        instance(of: account)?.core.rateRefusal(of: account.owner, now: now)
    }

    /// Throws if the caller of a running transfer has lost the right to it, or may not upload `addedBytes` more.
    func checkAgain(_ transfer: ClientTransfer, addedBytes: Int = 0) throws(NodeError) {
        var credential = transfer.call.credential
        let (instance, plain) = shell.tenants.resolve(credential.identity) ?? (shell.own!, credential.identity)
        guard instance.realm == transfer.account.tenant else {
            throw NodeError(.unauthenticated, "the caller's tenant has been removed; ask an operator for a new token")
        }
        credential.identity = plain
        try instance.core.checkTransfer(transfer.call.request, by: credential, addedBytes: addedBytes, now: now)
    }

    /// Throws unless a blob fits into the limits together with the blobs and the other uploads of all tenants.
    func checkSpace(for size: Int, of account: ClientAccount, besides uploads: [Upload]) throws(NodeError) {
        var pending = PendingBlobs()
        for other in shell.instances where other.realm != account.tenant {
            pending.neighbourBytes += other.core.engine.blobs.liveBytes
            pending.neighbourGarbageBytes += other.core.engine.blobs.garbageBytes
        }
        for upload in uploads {
            guard let bytes = upload.reservedBytes, let instance = instance(of: upload.account) else { continue }
            if let digest = upload.digest, instance.core.engine.blobs.isCharged(digest) { continue }
            if instance.realm == account.tenant {
                pending.add(bytes: bytes, for: upload.account.owner)
            } else {
                pending.neighbourBytes += bytes
            }
        }
        func check(_ engine: inout Engine) throws(NodeError) {
            try engine.quotas.checkCapacity(forBlobOf: size, account.owner, pending, engine.blobs, engine.kernel)
        }
        if let instance = instance(of: account) { try check(&instance.core.engine) }
    }

    func instance(of account: ClientAccount) -> Instance? {
        account.tenant.isEmpty ? shell.own : shell.tenants.instances[account.tenant]
    }

    /// Runs work for an account, and charges its time. Calls must not be nested.
    @inline(__always) func measure<Result>(for account: ClientAccount, _ work: () -> Result) -> Result {
        if account != lastInBatch { beginInputs(of: account) }
        return charge(account, work)
    }

    /// Ends the open batches of all cores. Call it when no more input is ready.
    func endBatch() {
        endBatch(of: shell.own)
        for tenant in shell.tenants.instances.values { endBatch(of: tenant) }
    }

    private func endBatch(of instance: Instance) {
        guard instance.core.hasOpenBatch else { return }
        guard instance.realm == lastInBatch.tenant else { return shell.feed(.backgroundWork, to: instance) }
        charge(lastInBatch) { shell.feed(.backgroundWork, to: instance) }
    }

    @inline(never) private func beginInputs(of account: ClientAccount) {
        if let instance = instance(of: lastInBatch), instance.core.hasDueWork(now: now) { endBatch(of: instance) }
        lastInBatch = account
    }

    @inline(__always) private func charge<Result>(_ account: ClientAccount, _ work: () -> Result) -> Result {
        guard account.kind == .caller || !account.tenant.isEmpty else { return work() }
        start(account)
        defer { stop() }
        return work()
    }

    private func start(_ account: ClientAccount) {
        if account != unreported.account {
            report()
            unreported.account = account
        }
        // The first input of a loop iteration also runs the background work that is due. No client should pay for that.
        let turn = shell.loop.now
        if let instance = instance(of: account), instance.wake <= turn, instance.backgroundTurn != turn {
            instance.backgroundTurn = turn
            shell.feed(.backgroundWork, to: instance)
        }
        stopwatch.start()
    }

    private func stop() {
        unreported.microseconds += stopwatch.stop()
        if unreported.microseconds >= Self.reportMicroseconds { report() }
    }

    private func report() {
        let microseconds = exchange(&unreported.microseconds, with: 0)
        guard microseconds > 0, let instance = instance(of: unreported.account) else { return }
        shell.feed(.processorTime(unreported.account.owner, microseconds: microseconds), to: instance)
    }
}

extension ClientAccount {
    var owner: Owner { Owner(key: Name(name)) }
}
