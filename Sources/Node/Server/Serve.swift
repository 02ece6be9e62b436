import CEpoll
import CLISupport
import Commands
import Engine
import Glibc
import Gossip
import Transport

/// Runs one node until SIGTERM or until its disk fails, and returns the exit code.
func serve(_ options: ServeCommand, log: Log) throws -> Int32 {
    signal(SIGPIPE, SIG_IGN)
    MarkerFile.recordFatalSignals()
    // Keep freed memory in the process. Trimming after each loop iteration can halve fan-out throughput.
    mallopt(M_TRIM_THRESHOLD, 32 << 20)
    mallopt(M_MMAP_THRESHOLD, 4 << 20)
    let descriptors = ResourceLimits.raiseOpenDescriptors()
    let writer = LogWriter(options.logFile.isEmpty ? STDERR_FILENO : try LogWriter.open(options.logFile))
    var log = log
    log.sink = { writer.write($0) }
    log.marksPriority = options.logFile.isEmpty && Log.isConnectedToJournal
    defer { writer.close() }
    var given = try ServeCommand.reader(serveArguments, .current)
    let shell = try Shell(options, descriptors: descriptors, log: log)
    shell.onHangUp = { [unowned shell, log] in
        do {
            let now = try ServeCommand.reader(serveArguments, .current)
            let new = try ServeCommand.read(serveArguments, .current)
            if !new.logFile.isEmpty {
                try writer.reopen(new.logFile)
                log.marksPriority = false
            }
            log.minimum = new.logLevel
            shell.apply(new)
            let changed = now.changes(since: given).map { "--\($0)" }
            given = now
            let summary = changed.isEmpty ? "none has" : changed.joined(separator: ", ") + " have"
            log(.info, "reloaded the settings: \(summary) changed")
            let fixed = changed.filter { !ServeCommand.changeable.contains(String($0.dropFirst(2))) }
            if !fixed.isEmpty {
                log(.warning, "\(fixed.joined(separator: ", ")): the new value takes effect after a restart")
            }
        } catch {
            log(.error, "the settings were not reloaded: \((error as? UsageError)?.message ?? "\(error)")")
        }
    }
    return shell.run()
}

/// Handles signals until the event loop takes over, which can be long after the start if there is much data to read.
/// SIGTERM ends the process at once, because it has accepted no write yet. A request to reload stays pending.
func handleSignalsDuringStart() {
    if !Shell.hasTerminal {
        var reload = sigset_t()
        sigemptyset(&reload)
        sigaddset(&reload, SIGHUP)
        pthread_sigmask(SIG_BLOCK, &reload, nil)
    }
    signal(SIGTERM) { _ in _exit(0) }
}

/// The arguments after `hypha serve`.
private var serveArguments: [String] { Array(CommandLine.arguments.dropFirst(2)) }
