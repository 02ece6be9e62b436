import CEpoll
import CLISupport
import Glibc
import Transport

func makePipe() throws(Problem) -> (read: Int32, write: Int32) {
    var ends: [Int32] = [-1, -1]
    guard pipe2(&ends, O_CLOEXEC) == 0 else { throw Problem("cannot create a pipe: \(systemMessage(errno))") }
    return (ends[0], ends[1])
}

func makeSocketPair() throws(Problem) -> (Int32, Int32) {
    var ends: [Int32] = [-1, -1]
    guard socketpair(AF_UNIX, Int32(SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue), 0, &ends) == 0 else {
        throw Problem("cannot create a socket pair: \(systemMessage(errno))")
    }
    return (ends[0], ends[1])
}

/// Reads from a non-blocking pipe, and returns false at its end. It reads at most 1 MiB, the largest capacity of a pipe, so
/// that an endless writer cannot hold the caller.
func readAvailable(_ descriptor: Int32, _ handle: (ArraySlice<UInt8>) -> Void) -> Bool {
    var chunk = [UInt8](repeating: 0, count: 65_536)
    for _ in 0..<16 {
        let count = chunk.withUnsafeMutableBytes { read(descriptor, $0.baseAddress, $0.count) }
        if count > 0 { handle(chunk[..<count]) }
        if count == 0 { return false }
        if count < 0, errno != EINTR { return errno == EAGAIN }
    }
    return true
}

/// Starts a program with exactly these variables, and with no signal blocked or ignored.
///
/// - Parameter streams: They become its descriptors 0, 1, 2 and so on.
/// - Parameter leadsGroup: Whether it gets a process group of its own, which Ctrl-C in the terminal does not reach.
func spawn(
    _ executable: String, _ arguments: [String], in directory: String? = nil, environment: [String: String],
    streams: [Int32] = [], leadsGroup: Bool = true
) throws(Problem) -> pid_t {
    var actions = posix_spawn_file_actions_t()
    posix_spawn_file_actions_init(&actions)
    defer { posix_spawn_file_actions_destroy(&actions) }
    for (number, stream) in streams.enumerated() { posix_spawn_file_actions_adddup2(&actions, stream, Int32(number)) }
    if let directory { posix_spawn_file_actions_addchdir_np(&actions, directory) }

    var (attributes, none, all) = (posix_spawnattr_t(), sigset_t(), sigset_t())
    posix_spawnattr_init(&attributes)
    defer { posix_spawnattr_destroy(&attributes) }
    sigemptyset(&none)
    sigfillset(&all)
    posix_spawnattr_setsigmask(&attributes, &none)
    posix_spawnattr_setsigdefault(&attributes, &all)
    posix_spawnattr_setpgroup(&attributes, 0)
    posix_spawnattr_setflags(
        &attributes, Int16(POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF | (leadsGroup ? POSIX_SPAWN_SETPGROUP : 0)))

    var words: [UnsafeMutablePointer<CChar>?] = arguments.map { strdup($0) } + [nil]
    var variables: [UnsafeMutablePointer<CChar>?] = environment.map { strdup("\($0)=\($1)") } + [nil]
    defer { for text in words + variables { free(text) } }

    var pid: pid_t = 0
    let code = posix_spawnp(&pid, executable, &actions, &attributes, &words, &variables)
    guard code == 0 else { throw Problem("cannot start \(executable): \(systemMessage(code))") }
    return pid
}
