import CEpoll
import Client
import Glibc
import Transport

/// A program with pipes to its standard input, output and errors. It leads a process group of its own, so that its children end
/// with it.
struct Pipes: ~Copyable {
    let pid: pid_t
    /// Where to write what it reads; -1 once closed.
    private(set) var input: Int32
    let output: Int32
    let errors: Int32

    /// - Parameter environment: variables besides those of this process; `HYPHA_…` of this process are left out.
    init(_ command: [String], in directory: String, environment: [String: String]) throws(Problem) {
        var ends: [Int32] = []
        for _ in 0..<3 {
            var pair: [Int32] = [-1, -1]
            guard pipe2(&pair, O_CLOEXEC) == 0 else {
                for end in ends { close(end) }
                throw Problem("cannot make a pipe: \(systemMessage(errno))")
            }
            ends += pair
        }
        let (childInput, childOutput, childErrors) = (ends[0], ends[3], ends[5])
        let mine = [ends[1], ends[2], ends[4]]
        defer { for end in [childInput, childOutput, childErrors] { close(end) } }
        var actions = posix_spawn_file_actions_t()
        posix_spawn_file_actions_init(&actions)
        defer { posix_spawn_file_actions_destroy(&actions) }
        posix_spawn_file_actions_adddup2(&actions, childInput, STDIN_FILENO)
        posix_spawn_file_actions_adddup2(&actions, childOutput, STDOUT_FILENO)
        posix_spawn_file_actions_adddup2(&actions, childErrors, STDERR_FILENO)
        posix_spawn_file_actions_addchdir_np(&actions, directory)
        var attributes = SpawnAttributes()
        var words: [UnsafeMutablePointer<CChar>?] = command.map { strdup($0) } + [nil]
        var variables: [UnsafeMutablePointer<CChar>?] = environment.map { strdup("\($0.key)=\($0.value)") }
        var entry = environ
        while let text = entry.pointee {
            let variable = String(cString: text)
            if !variable.hasPrefix("HYPHA_"), environment[String(variable.prefix { $0 != "=" })] == nil {
                variables.append(strdup(text))
            }
            entry += 1
        }
        variables.append(nil)
        defer { for text in words + variables { free(text) } }
        var started: pid_t = 0
        let code = posix_spawnp(&started, command[0], &actions, &attributes.value, &words, &variables)
        guard code == 0 else {
            for end in mine { close(end) }
            throw Problem("cannot start \(command[0]): \(systemMessage(code))")
        }
        for end in mine { _ = fcntl(end, F_SETFL, O_NONBLOCK) }
        (pid, input, output, errors) = (started, mine[0], mine[1], mine[2])
    }

    deinit {
        closeInput()
        close(output)
        close(errors)
    }

    private func closeInput() { if input >= 0 { close(input) } }

    /// The program reads the end of its input.
    mutating func endInput() {
        closeInput()
        input = -1
    }

    /// Ends the program and its children, and waits for it. Returns how it ended.
    static func end(_ pid: pid_t, with signal: Int32 = SIGKILL) -> ChildProcess.End {
        kill(-pid, signal)
        return wait(for: pid)
    }

    static func wait(for pid: pid_t) -> ChildProcess.End {
        var status: Int32 = 0
        while waitpid(pid, &status, 0) < 0, errno == EINTR {}
        return ChildProcess.End(waitStatus: status)
    }
}
