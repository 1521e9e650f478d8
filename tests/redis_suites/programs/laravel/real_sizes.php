<?php
// Uses Laravel's Redis queue and worker with default settings, after many delayed jobs have fallen due.
// Without arguments it only checks that its libraries are installed.

require 'Illuminate/Events/autoload.php';
require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Redis/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Events\Dispatcher;
use Illuminate\Queue\{Capsule\Manager, Worker, WorkerOptions};
use Illuminate\Redis\RedisManager;

const LATER_JOBS = 10;
const TEXT_BYTES = 1000;

class SendMail
{
    public static array $sent = [];

    public function fire($job, array $data): void
    {
        self::$sent[] = $data['user'];
        $job->delete();
    }
}

class ReportedErrors implements ExceptionHandler
{
    public array $messages = [];

    public function report(Throwable $error) { $this->messages[] = $error->getMessage(); }
    public function shouldReport(Throwable $error) { return true; }
    public function render($request, Throwable $error) {}
    public function renderForConsole($output, Throwable $error) {}
}

if ($argc == 1) {
    exit(extension_loaded('redis') ? 0 : 1);
}
[$port, $size] = [(int) $argv[2], (int) $argv[3]];

$app = new Container;
$app->instance('redis', new RedisManager($app, 'phpredis', ['default' => ['host' => '127.0.0.1', 'port' => $port]]));
$app->instance('events', $events = new Dispatcher($app));
$queues = new Manager($app);
$queues->addConnection(['driver' => 'redis', 'connection' => 'default', 'queue' => 'default', 'retry_after' => 90]);
$queue = $queues->getConnection();

for ($user = 0; $user < $size + LATER_JOBS; $user++) {
    $due = new DateTime($user < $size ? '-1 minute' : '+1 day');
    $queue->later($due, SendMail::class, ['user' => $user, 'text' => str_repeat('x', TEXT_BYTES)]);
}

// The first job that a worker asks for moves all due jobs to the queue, in one script.
$worker = new Worker($queues->getQueueManager(), $events, $errors = new ReportedErrors, fn () => false);
$options = new WorkerOptions(sleep: 0, stopWhenEmpty: true);
$began = microtime(true);
$worker->runNextJob('default', 'default', $options);
$seconds = microtime(true) - $began;
$worker->daemon('default', 'default', $options);

$outcome = [
    'run' => count(SendMail::$sent),
    'different' => count(array_unique(SendMail::$sent)),
    'left' => $queue->size(),
    'errors' => $errors->messages,
];
echo json_encode(['seconds' => $seconds, 'outcome' => $outcome]), "\n";
