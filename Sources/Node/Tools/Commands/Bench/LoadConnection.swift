import HyphaClient
import CLISupport
import Glibc
import Transport

/// One benchmark connection: a socket on the benchmark's event loop, with buffers for incomplete input and unsent
/// output.
final class LoadConnection {
    /// The benchmark uses only the socket's file descriptor: it reads and writes by itself, without TLS.
    let socket: Connection
    /// False once the node has closed the connection, or it has failed.
    private(set) var isOpen = true
    private var input: [UInt8]
    private var output: [UInt8] = []
    private var sent = 0
    private var wantsToWrite = false
    private let loop: EventLoop

    /// Registers the socket with the event loop, which identifies it to `handler` by `index`. `input` holds any bytes
    /// that were read from the socket before this call.
    init(
        _ socket: Connection, index: Int, input: [UInt8] = [], loop: EventLoop, handler: any EventHandler
    ) throws(SocketError) {
        self.socket = socket
        self.input = input
        self.loop = loop
        try loop.register(self.socket.descriptor, for: .read, handler: handler, token: UInt32(index))
    }

    /// Deregisters the socket and shuts down the connection. The descriptor is closed when this object is released.
    func end() {
        guard isOpen else { return }
        isOpen = false
        loop.deregister(socket.descriptor)
        shutdown(socket.descriptor, Int32(SHUT_RDWR))
    }

    /// The number of unsent bytes.
    var waitingBytes: Int { output.count - sent }

    /// Lets `make` append to the output, which `flush` sends.
    func write(_ make: (inout [UInt8]) -> Void) { make(&output) }

    /// Sends as much as the socket accepts, and watches for writability if bytes remain.
    func flush() {
        while isOpen, sent < output.count {
            let count = output.withUnsafeBytes {
                send(socket.descriptor, $0.baseAddress?.advanced(by: sent), $0.count - sent, Int32(MSG_NOSIGNAL))
            }
            if count >= 0 {
                sent += count
            } else if errno == EAGAIN {
                return watch(write: true)
            } else if errno != EINTR {
                return end()
            }
        }
        output.removeAll(keepingCapacity: true)
        sent = 0
        if isOpen { watch(write: false) }
    }

    /// Reads once and calls `parse`, which consumes complete messages and advances the offset past each.
    func receive(
        into buffer: UnsafeMutableRawBufferPointer, _ parse: (UnsafeMutableRawBufferPointer, inout Int) -> Void
    ) {
        let count = recv(socket.descriptor, buffer.baseAddress, buffer.count, 0)
        guard count > 0 else {
            if count == 0 || (errno != EAGAIN && errno != EINTR) { end() }
            return
        }
        var used = 0
        let fresh = UnsafeMutableRawBufferPointer(rebasing: buffer[..<count])
        if input.isEmpty {
            parse(fresh, &used)
            input.append(contentsOf: fresh[used...])
        } else {
            input.append(contentsOf: fresh)
            input.withUnsafeMutableBytes { parse($0, &used) }
            input.removeFirst(used)
        }
    }

    private func watch(write: Bool) {
        guard write != wantsToWrite else { return }
        wantsToWrite = write
        loop.watch(socket.descriptor, for: write ? [.read, .write] : .read)
    }
}

/// Raises the open file limit for a benchmark, or throws an error that explains how to raise it.
func raiseOpenFileLimit(forConnections count: Int) throws(Problem) {
    let limit = ResourceLimits.raiseOpenDescriptors()
    guard limit == 0 || count + 64 <= limit else {
        throw Problem(
            "\(count) connections need \(count + 64) open files, the limit is \(limit); raise it with "
                + "`ulimit -n \(count + 64)`, or use fewer connections")
    }
}
