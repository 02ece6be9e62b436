import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// The common part of an `Upload` and a `Download`: a sequence of steps, each of which waits for the core, for the
/// client's socket, or for work on another thread.
///
/// Only one step runs at a time, so a transfer's file and socket need no lock. A transfer can `end` during any step.
/// No further one starts then, and its resources are released as soon as no thread uses them.
class ClientTransfer {
    struct Call {
        enum Client {
            case http(HTTPMethod)
            /// An adapter, which has the bytes in memory (`APIRequest.carriesBlob`).
            case exchange
        }

        let id: RequestID
        let client: Client
        let request: Request
        let credential: Credential
        let clock: CompactVector?
        let ack: AckLevel

        var connection: ConnectionID { ConnectionID(id.rawValue) }
    }

    private enum State { case waiting, working, ended }

    let call: Call
    let account: ClientAccount
    let store: BlobDirectory
    unowned let transfers: ClientTransfers
    private(set) var socket: LentSocket?
    private var state = State.waiting

    var side: ClientSide { transfers.side }

    init(_ call: Call, _ account: ClientAccount, _ store: BlobDirectory, _ transfers: ClientTransfers) {
        (self.call, self.account, self.store, self.transfers) = (call, account, store, transfers)
    }

    // MARK: - For subclasses to override

    func start() {}

    /// Handles a reply of the core. Returns false if that is the client's response, and so the end of the transfer.
    func take(_ reply: Reply, _ bytes: RawSpan) -> Bool {
        end()
        return false
    }

    /// Closes the transfer's file, which can block. It is called on another thread, possibly twice.
    func closeFile() {}

    /// Ends the transfer with an error response. The client gets it only when nothing is left on the disk.
    func fail(_ cause: any Error) {
        returnSocket()
        work(closeFile) { [self] in
            end()
            transfers.counters.failed += 1
            transfers.refuse(call, Refusal(transferError: cause))
        }
    }

    // MARK: - Steps

    /// Runs blocking work on another thread, and then `next` on the loop's. An error of either goes to `fail`.
    final func work(_ work: @escaping () throws -> Void, then next: @escaping () throws -> Void) {
        var result = Result<Void, any Error>.success(())
        state = .working
        transfers.run {
            result = Result(catching: work)
        } then: { [self] in
            guard state == .working else { return release() }
            state = .waiting
            do {
                try result.get()
                try next()
            } catch {
                fail(error)
            }
        }
    }

    final func borrowSocket(then next: @escaping () -> Void) {
        side.server.lend(call.connection) { [self] in
            socket = $0
            next()
        }
    }

    final func returnSocket() { if let socket = socket.take() { side.server.takeBack(socket) } }

    final func end() {
        transfers.remove(self)
        if exchange(&state, with: .ended) == .waiting { release() }
    }

    private func release() {
        returnSocket()
        transfers.run(closeFile) { [self] in transfers.releaseSlot(of: account) }
    }
}

extension Refusal {
    fileprivate init(transferError error: any Error) {
        switch error {
        case let refusal as Refusal: self = refusal
        case let failure as LentSocket.Failure:
            switch failure {
            case .closed: self.init(.invalidRequest, "the body was cut off, so nothing was stored; upload it again")
            case .tooSlow: self.init(.requestTimeout, "\(HTTPRequestError.slowBody.message)")
            case .malformed(.bodyTooLong): self.init(.tooLarge, "a chunk is larger than any blob; send a smaller file")
            case .malformed(let problem): self.init(.invalidRequest, "\(problem.message)")
            }
        case let problem as BlobError:
            if case .full = problem {
                self.init(.diskFull, "\(problem)")
            } else {
                self.init(.unavailable, "\(problem)")
            }
        default: self.init(error: NodeError(error))
        }
    }
}
