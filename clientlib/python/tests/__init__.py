import faulthandler
import logging

# Abort with a traceback if a test hangs.
faulthandler.dump_traceback_later(300, exit=True)

# The tests cause connection failures on purpose; silence the warnings.
logging.getLogger("fanfare").addHandler(logging.NullHandler())
# Starting and stopping servers blocks the event loop; silence slow-callback warnings.
logging.getLogger("asyncio").setLevel(logging.ERROR)
